#!/usr/bin/env python3
"""Generate the plain manifests in docker/kubernetes from the Helm chart, and update the chart's monitoring files."""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from project_version import ROOT, read_version
from sglang_kevlar.install_engine import pins

CHART = ROOT / "docker/helm/sglang-kevlar"
MANIFESTS = ROOT / "docker/kubernetes"
#: Helm reads no file outside a chart, so the chart has copies of these files of docker/.
COPIED = ("monitoring/alerts.yml", "monitoring/dashboard.json")
TOOLS = Path(os.environ.get("KEVLAR_CLUSTER", "/var/tmp/kevlar-cluster")) / "tools/bin"
HELM = shutil.which("helm", path=TOOLS) or shutil.which("helm")
HELM_TIMEOUT_S = 120
#: Helm prints these kinds first. They make more sense to a reader after the workload that they select.
LAST_KINDS = {"PodDisruptionBudget": 1, "NetworkPolicy": 2}

SERVER = {
    "plainManifests": True,
    "image": {"tag": f"{read_version()}-sglang{pins.default_version().rpartition('.')[0]}"},
    "auth": {"existingSecret": "kevlar-cluster", "requireApiKey": False},
    "model": {"path": "/models/model", "existingClaim": "kevlar-models"},
}
OPERATORS = SERVER | {"groups": {"autoscaling": {"enabled": True}}, "monitoring": {"serviceMonitor": {"enabled": True}}}
ROUTER = {
    "plainManifests": True,
    "mode": "router",
    "image": {"tag": f"{read_version()}-router"},
    "auth": {"existingSecret": "kevlar-router", "requireApiKey": False},
    "router": {"workers": {"selector": {"app": "sglang"}}},
}
SIBLINGS = SERVER | {
    "mode": "siblings",
    "auth": {"existingSecret": "kevlar-cluster"},
    "groups": {"replicas": 3, "maxUnavailable": 0, "maxSurge": 1},
    "router": {"imageTag": f"{read_version()}-router"},
    "monitoring": {"serviceMonitor": {"enabled": True}},
}


class Source(NamedTuple):
    values: Mapping[str, Any]
    introduction: str
    #: default: the template with the file's base name
    templates: tuple[str, ...] = ()


SOURCES = {
    "frontends.yaml": Source(SERVER, "Frontends serve HTTP to clients, and worker groups join them. They need no GPU."),
    "groups.yaml": Source(SERVER, "Worker groups: one pod for each model replica. They join all frontends."),
    "router/router.yaml": Source(
        ROUTER,
        "Two routers in relay mode, in front of existing SGLang pods. ../router-token-mode switches to token mode.\n"
        "Set --selector to the labels of those pods, and --service-discovery-port to their port. Create an admin key:\n"
        '  kubectl create secret generic kevlar-router --from-literal=admin-key="$(openssl rand -hex 32)"',
    ),
    "siblings/pods.yaml": Source(
        SIBLINGS, "Three servers that cover for each other. See Kustomization.", ("groups.yaml", "siblings.yaml")
    ),
    "siblings/router.yaml": Source(SIBLINGS, "Two routers in front of the servers of pods.yaml. See Kustomization."),
    "operators/siblings-monitor.yaml": Source(
        SIBLINGS,
        "For the Prometheus operator: scrapes each pod and router of ../siblings, also one that is not ready.\n"
        "kube-prometheus-stack ignores this object until you add the label `release: NAME_OF_ITS_HELM_RELEASE`.",
        ("service-monitor.yaml",),
    ),
    "operators/service-monitor.yaml": Source(
        OPERATORS,
        "For the Prometheus operator: scrapes each frontend, also one that is not ready.\n"
        "kube-prometheus-stack ignores this object until you add the label `release: NAME_OF_ITS_HELM_RELEASE`.",
    ),
    "operators/scaled-object.yaml": Source(
        OPERATORS,
        "For KEDA: scales the groups with the load. The requests of a removed group migrate.\n"
        "Set the frontends' namespace in the query. Remove `replicas` from groups.yaml, or each apply resets it.",
    ),
}


class HelmError(Exception):
    """Helm is missing, or has rejected the chart or its values."""


def helm_template(values: Mapping[str, Any], *flags: str, release: str = "kevlar", chart: Path = CHART) -> str:
    """Render the chart without a cluster. Raises HelmError."""
    if HELM is None:
        raise HelmError("helm is not installed; put it on PATH, or run tools/cluster/install.sh api")
    command = [HELM, "template", release, str(chart), "--namespace=default", "--kube-version=1.27.0", "-f-", *flags]
    done = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, timeout=HELM_TIMEOUT_S)
    if done.returncode:
        raise HelmError(done.stderr.strip())
    return done.stdout


def render(name: str) -> str:
    """Return the text of one file of SOURCES."""
    values, introduction, templates = SOURCES[name]
    output = helm_template(values, *(f"--show-only=templates/{each}" for each in templates or [Path(name).name]))
    documents = [text.strip() for text in re.split(r"^---\n# Source: .*\n", output, flags=re.MULTILINE)[1:]]
    documents.sort(key=lambda text: LAST_KINDS.get(yaml.safe_load(text)["kind"], 0))
    origin = "Generated from docker/helm by scripts/render_manifests.py. See docs/guides/kubernetes.md."
    header = "".join(f"# {line}\n" for line in (*introduction.splitlines(), origin))
    return header + "\n---\n".join(documents) + "\n"


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    for name in COPIED:
        shutil.copyfile(ROOT / "docker" / name, CHART / name)
    try:
        rendered = {name: render(name) for name in SOURCES}
    except HelmError as error:
        raise SystemExit(f"error: {error}") from None
    for name, text in rendered.items():
        (MANIFESTS / name).write_text(text)


if __name__ == "__main__":
    main()
