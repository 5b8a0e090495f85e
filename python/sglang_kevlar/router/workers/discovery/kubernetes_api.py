"""Locates the API server of the Kubernetes cluster in which the router runs."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from sglang_kevlar.config.addresses import join_address

#: Where Kubernetes mounts the pod's service account credentials.
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")


class Cluster(msgspec.Struct, frozen=True):
    url: str
    #: Directory with ``ca.crt`` and ``token``. The token is rotated.
    account: Path


def why_not_in_cluster() -> str | None:
    """Why service discovery cannot work in this environment, or None if it can."""
    if not os.environ.get("KUBERNETES_SERVICE_HOST"):
        return "--service-discovery: not running in a Kubernetes pod (KUBERNETES_SERVICE_HOST is not set)"
    if not (ACCOUNT / "token").exists():
        return f"--service-discovery: this pod has no service account ({ACCOUNT}/token is missing)"
    return None


def of_this_pod() -> Cluster:
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    return Cluster(f"https://{join_address(host, port)}", ACCOUNT)
