"""The manifests are validated by a real Kubernetes API server, which runs without nodes."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

pytestmark = pytest.mark.gate

ROOT = Path(__file__).parents[2]
MANIFESTS = ROOT / "docker/kubernetes"
TOOLS = Path(os.environ.get("KEVLAR_CLUSTER", "/var/tmp/kevlar-cluster")) / "tools/bin"
MISSING = [name for name in ("etcd", "kube-apiserver", "kubectl") if not (TOOLS / name).exists()]


@pytest.mark.skipif(bool(MISSING), reason=f"no {', '.join(MISSING)}: tools/cluster/install.sh api")
def test_api_server_accepts_the_manifests_and_rejects_mistakes(tmp_path: Path) -> None:
    for example in ("kustomize", "spot", "kubernetes/router-token-mode", "kubernetes/siblings"):
        built = [TOOLS / "kubectl", "kustomize", ROOT / "docker" / example]
        done = subprocess.run(built, check=True, capture_output=True, timeout=60)
        (tmp_path / f"{Path(example).name}.yaml").write_bytes(done.stdout)
    *_, policy = yaml.safe_load_all((MANIFESTS / "groups.yaml").read_text())
    policy["metadata"]["name"] = "wrong"
    policy["spec"]["podSelectors"] = {}
    (tmp_path / "wrong.yaml").write_text(yaml.safe_dump(policy))
    # Apply whole folders, as docs/guides/kubernetes.md does.
    folders = (MANIFESTS, MANIFESTS / "router", MANIFESTS / "siblings", tmp_path)
    arguments = [argument for folder in folders for argument in ("-f", str(folder))]
    said = subprocess.run(
        [sys.executable, str(ROOT / "tools/cluster"), "check", *arguments],
        capture_output=True,
        text=True,
        timeout=500,
    )
    taken = re.findall(r"^(\S+) created \(server dry run\)$", said.stdout, re.MULTILINE)
    written = [file for folder in folders for file in folder.glob("*.yaml")]
    documents = [document for file in written for document in yaml.safe_load_all(file.read_text())]
    assert len(taken) == len(documents) - 1, said.stderr
    assert said.returncode != 0 and 'unknown field "spec.podSelectors"' in said.stderr
