"""The commands of the documented GPU deployments, read from the files that users apply, and moved to loopback."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import yaml

from kevlar_testing.cuda_stub.mocked_gpus import DNS
from kevlar_testing.paths import REPOSITORY
from kevlar_testing.ports import free_port
from render_manifests import TOOLS, helm_template
from sglang_kevlar.config import keys

DOCKER, GUIDES = REPOSITORY / "docker", REPOSITORY / "docs/guides"
#: the model of the Helm guide. The tests put a tiny model under this name into an offline cache of the hub.
HUB_MODEL = "Qwen/Qwen3-8B"
API_KEY = ADMIN_KEY = "key-of-the-test"


@dataclass
class Pod:
    name: str
    #: as the deployment has it, beginning with the interpreter
    command: list[str]
    has_gpu: bool
    variables: dict[str, str] = field(default_factory=dict)
    #: its own address on loopback
    address: str = ""

    @property
    def is_frontend(self) -> bool:
        return "sglang_kevlar.launch_server" in self.command


def chart() -> list[Pod]:
    """The guide's values, for frontends with remote replicas."""
    guide = re.search(r"```yaml\n(# my-values\.yaml\n.*?)```", (GUIDES / "kubernetes.md").read_text(), re.DOTALL)
    assert guide is not None and HUB_MODEL in guide[1]
    values = yaml.safe_load(guide[1]) | {"mode": "server", "groups": {}, "auth": {"existingSecret": "keys"}}
    return _of_kubernetes(helm_template(values))


def _kustomized(folder: str) -> list[Pod]:
    return _of_kubernetes(subprocess.check_output([TOOLS / "kubectl", "kustomize", DOCKER / folder], text=True))


def compose() -> list[Pod]:
    services = yaml.safe_load((DOCKER / "compose.yaml").read_text())["services"]
    return [
        Pod(name, service["command"], has_gpu="deploy" in service)
        for name, service in services.items()
        if "cluster" in service["profiles"]
    ]


def skypilot() -> list[Pod]:
    """The spot guide takes its frontends from the guide for several hosts, and runs one job for each replica."""
    guide = (GUIDES / "multi-host.md").read_text()
    peers = re.findall(r"^P=(\S+)", guide, re.MULTILINE)[0]
    frontend = re.findall(r"^python .*--worker-groups 0 .*--peers \$P.*", guide, re.MULTILINE)[0].replace("$P", peers)
    addresses = dict(peer.split("=") for peer in peers.split(","))
    pods = []
    for name, at in addresses.items():
        command = re.sub(r"--listen \S+(.*)--frontend-name \S+", rf"--listen {at}\1--frontend-name {name}", frontend)
        pods.append(Pod(name, shlex.split(command), has_gpu=False))
    job = yaml.safe_load((DOCKER / "spot/skypilot.yaml").read_text())["run"].replace("\\\n", " ")
    words = shlex.split(job.replace("$FRONTENDS", ",".join(addresses.values())))
    command, variables = words[words.index("python3") :], {keys.ENVIRONMENT: "$(key)"}
    return [*pods, *(Pod(f"job-{job}", command, "--gpus" in words, variables) for job in (1, 2))]


DEPLOYMENTS: dict[str, Callable[[], list[Pod]]] = {
    "chart": chart,
    "manifests": lambda: _kustomized("kubernetes"),
    "compose": compose,
    "spot-kubernetes": lambda: _kustomized("spot"),
    "spot-skypilot": skypilot,
}


def _of_kubernetes(manifests: str) -> list[Pod]:
    workloads = [
        each for each in yaml.safe_load_all(manifests) if each and each["kind"] in ("Deployment", "StatefulSet")
    ]
    return [pod for workload in workloads for pod in _pods_of(workload)]


def _pods_of(workload: dict[str, Any]) -> Iterator[Pod]:
    (container,) = workload["spec"]["template"]["spec"]["containers"]
    for number in range(workload["spec"]["replicas"]):
        name = f"{workload['metadata']['name']}-{number}"
        fields = {"metadata.name": name, "spec.nodeName": f"node-of-{name}", "status.podIP": "0.0.0.0"}
        variables = {}
        for variable in container["env"]:
            source = variable.get("valueFrom", {})
            if "secretKeyRef" in source:
                variables[variable["name"]] = f"$({source['secretKeyRef']['key']})"
            else:
                variables[variable["name"]] = fields[source["fieldRef"]["fieldPath"]] if source else variable["value"]
        command = [*container["command"], *container["args"]]
        if command[1] == "-c":  # the chart's check of the image, which then runs the rest
            command = command[3:]
        yield Pod(name, command, "nvidia.com/gpu" in container["resources"]["limits"], variables)


class OnLoopback:
    """Gives a deployment what its cluster would: addresses, DNS, secrets, the model and a metadata service."""

    def __init__(self, pods: list[Pod], model: Path, folder: Path, cloud_url: str) -> None:
        self.http_port, cluster_port = free_port(), free_port()
        key_file = folder / "cluster.key"
        key_file.touch(0o600)
        key_file.write_text(keys.generate())
        self._secrets = {"key": key_file.read_text(), "api-key": API_KEY, "admin-key": ADMIN_KEY}
        self._replacements = {
            r"^M$|/models/model$": str(model),
            r"^K$|/run/secrets/cluster-key$": str(key_file),
            r"(?<=^aws=)http://.*": cloud_url,
            r"\b10\.0\.0\.": "127.0.0.",
            r"(?<=[:=])30000$": str(self.http_port),
            r"(?<=:)(31000|7000)\b": str(cluster_port),
        }
        numbers = count(1)
        for pod in sorted(pods, key=lambda pod: not pod.is_frontend):
            pod.address = f"127.0.0.{next(numbers)}"
        frontends = [pod.address for pod in pods if pod.is_frontend]
        self._dns = json.dumps(dict.fromkeys(("kevlar-frontend", "frontend"), frontends))

    def variables(self, pod: Pod) -> dict[str, str]:
        given = {name: _expanded(value, self._secrets) for name, value in pod.variables.items()}
        return {name: pod.address if value == "0.0.0.0" else value for name, value in given.items()} | {DNS: self._dns}

    def arguments(self, pod: Pod) -> list[str]:
        """The pod's command without the interpreter."""
        words = []
        for word in pod.command[1:]:
            for pattern, replacement in (self._replacements | {r"\b0\.0\.0\.0\b": pod.address}).items():
                word = re.sub(pattern, replacement, word)
            assert all(at.startswith("127.") for at in re.findall(r"\d+(?:\.\d+){3}", word)), word
            words.append(_expanded(word, self.variables(pod)))
        has_port = any(word.startswith("--port") for word in words)
        return words + ([f"--port={self.http_port}"] if pod.is_frontend and not has_port else [])


def _expanded(text: str, values: dict[str, str]) -> str:
    return re.sub(r"\$\(([\w-]+)\)", lambda found: values[found[1]], text)
