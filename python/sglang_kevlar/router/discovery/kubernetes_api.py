"""The API server of the Kubernetes cluster in which a router runs."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

#: where a pod finds who it is to the API server
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")


class Cluster(msgspec.Struct, frozen=True):
    url: str
    #: a folder with ``token``, which changes, and ``ca.crt``
    account: Path


def why_no_cluster() -> str | None:
    """Why pods cannot be found; None if they can."""
    if not os.environ.get("KUBERNETES_SERVICE_HOST"):
        return "--service-discovery: this is no pod of a Kubernetes cluster (KUBERNETES_SERVICE_HOST is not set)"
    if not (ACCOUNT / "token").exists():
        return f"--service-discovery: this pod has no service account ({ACCOUNT}/token is missing)"
    return None


def of_this_pod() -> Cluster:
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return Cluster(f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}", ACCOUNT)
