"""The workloads in the cluster (manifests with a tiny model), and the streaming clients that load them."""

from __future__ import annotations

import atexit
import functools
import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import nodes
import yaml
from images import ROOT, copy_code, manifest_tag
from pod_failures import PodFailure, find_startup_failure
from services import run, until
from whole_cluster import FOLDER, Cluster

from sglang_kevlar.config import keys

MANIFESTS = Path(__file__).parent / "manifests"
CHART = ROOT / "docker/helm/sglang-kevlar"
VALUES = Path(__file__).parent / "values"
#: Helm releases -> their file in VALUES. No release is named `kevlar`, so that a hard-coded name in the chart fails.
RELEASES = {"tiny": "server.yaml", "relay": "router.yaml", "fleet": "siblings.yaml"}
#: the workers of the release `relay`
SGLANG_SERVERS = MANIFESTS / "router/servers.yaml"
#: the Secrets that the plain manifests need, and their entries
SECRETS = {"kevlar-cluster": ("key", "admin-key", "api-key"), "kevlar-router": ("admin-key",)}
#: seconds for new pods to serve, on a busy machine
ROLLOUT_TIMEOUT_S = 1200
#: how long `kubectl rollout status` blocks between two checks for failed pods
ROLLOUT_POLL_INTERVAL_S = 5
LOG_TAIL_LINES = 30


class Deployed:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self.kubectl = cluster, cluster.kubectl

    def prepare(self) -> None:
        """Create what the pods need: the current code, the model in a volume claim, and the keys."""
        copy_code(FOLDER)
        run(sys.executable, ROOT / "tools/tiny_models/make_models.py", FOLDER / "models", "--kind", "llama")
        run("ln", "-sfn", "llama-f32", FOLDER / "models/model")
        run("chmod", "-R", "a+rX", FOLDER / "models")
        volume = {
            "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadOnlyMany"],
            "storageClassName": "",
            "hostPath": {"path": f"{FOLDER}/models"},
            "claimRef": {"name": "kevlar-models", "namespace": "default"},
        }
        claim = {
            "accessModes": ["ReadOnlyMany"],
            "storageClassName": "",
            "resources": {"requests": {"storage": "1Gi"}},
            "volumeName": "kevlar-models",
        }
        named = {"metadata": {"name": "kevlar-models"}}
        for kind, spec in (("PersistentVolume", volume), ("PersistentVolumeClaim", claim)):
            self.kubectl(
                "apply", "-f", "-", given=json.dumps({"apiVersion": "v1", "kind": kind, **named, "spec": spec})
            )
        for name, entries in SECRETS.items():
            if not self.kubectl("get", "secret", name, quiet=True):
                data = {entry: keys.generate() for entry in entries}
                secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}
                self.kubectl("create", "-f", "-", given=json.dumps(secret))

    def helm(self, *arguments: object) -> str:
        return run(*self._cluster.plane.client_line("helm"), *arguments)

    def install(self, release: str, tag: str, *flags: str, chart: Path = CHART) -> None:
        """Install or upgrade one of RELEASES, with this image and these flags of Helm."""
        values = VALUES / RELEASES[release]
        self.helm("upgrade", "--install", release, chart, "-f", values, f"--set=image.tag={tag}", *flags)

    def remove(self, name: str) -> None:
        """``name``: a folder in MANIFESTS, or one of RELEASES."""
        if name in RELEASES:
            self.helm("uninstall", "--ignore-not-found", name)
        else:
            self.kubectl("delete", "--ignore-not-found", "-k", MANIFESTS / name)

    def apply(self, name: str, wait: bool = True) -> None:
        """``name``: a folder in MANIFESTS, or one of RELEASES. An installed release stays as it is."""
        if name == "relay":
            self._apply_relayed_servers()
        if name not in RELEASES:
            self.kubectl("apply", "-k", MANIFESTS / name)
        elif name not in self.helm("list", "--short").split():
            self.install(name, manifest_tag())
        if wait:
            self.wait()

    def _apply_relayed_servers(self) -> None:
        # In SGLang's cumulative events, `output_ids` can be ahead of `completion_tokens`. Relay mode passes that on,
        # and the clients can check each event's count exactly only if it is incremental.
        servers = yaml.safe_load(SGLANG_SERVERS.read_text())
        servers["spec"]["template"]["spec"]["containers"][0]["args"].append("--incremental-streaming-output")
        self.kubectl("apply", "-f", "-", given=json.dumps(servers))

    def wait(self) -> None:
        """Wait until each workload has all its pods at the newest revision."""
        for workload in self.kubectl("get", "deployments,statefulsets", "-o", "name").split():
            self._wait_for(f"the rollout of {workload}", functools.partial(self._is_rolled_out, workload))

    def _is_rolled_out(self, workload: str) -> bool:
        progress = self.kubectl("rollout", "status", workload, f"--timeout={ROLLOUT_POLL_INTERVAL_S}s", quiet=True)
        return bool(progress) and not progress.splitlines()[-1].startswith("Waiting")

    def _wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        """Exits as soon as any pod fails to start: frontends and worker groups are not ready without each other."""

        def is_done() -> bool:
            if condition():
                return True
            pods = json.loads(self.kubectl("get", "pods", "-o", "json"))["items"]
            if failure := find_startup_failure(pods, datetime.now(UTC)):
                raise SystemExit(f"error: while waiting for {what}: {self._describe(failure)}")
            return False

        print(f"waiting for {what}", file=sys.stderr, flush=True)
        until(what, is_done, ROLLOUT_TIMEOUT_S)

    def _describe(self, failure: PodFailure) -> str:
        summary = f"container {failure.container} of pod {failure.pod} {failure.description}"
        logs = ("logs", failure.pod, f"--container={failure.container}", f"--tail={LOG_TAIL_LINES}")
        # The log is empty if the container has just been restarted.
        if log := self.kubectl(*logs, quiet=True) or self.kubectl(*logs, "--previous", quiet=True):
            return f"{summary}\nThe end of its log:\n{log}"
        events = self.kubectl("events", f"--for=pod/{failure.pod}", quiet=True)
        return f"{summary}\nIt has no log. The pod's events:\n{events}"

    def address(self, pod: str) -> str:
        """Return the pod's address, or an empty string if it has none."""
        return self.kubectl("get", "pod", pod, "--output=jsonpath={.status.podIP}", quiet=True)

    def wait_for_next(self, pod: str, before: str, port: int) -> None:
        """Wait until the named pod listens on an address other than ``before``."""

        def listens() -> bool:
            address = self.address(pod)
            knock = f"exec 3<>/dev/tcp/{address}/{port} && echo open"
            return address not in ("", before) and run(*nodes.inside("cp"), "bash", "-c", knock, quiet=True) == "open"

        self._wait_for(f"the replacement of pod {pod} to listen on port {port}", listens)

    def scale(self, workload: str, replicas: int) -> None:
        self.kubectl("scale", workload, f"--replicas={replicas}")
        self.wait()

    def pods(self, labels: str) -> dict[str, str]:
        """Names of the pods that run, and their nodes."""
        found = json.loads(self.kubectl("get", "pods", f"--selector={labels}", "-o", "json"))["items"]
        running = [pod for pod in found if "deletionTimestamp" not in pod["metadata"]]
        return {pod["metadata"]["name"]: pod["spec"].get("nodeName", "") for pod in running}

    def workers_of(self, router: str) -> list[dict[str, Any]]:
        """Return what the router in this pod lists at ``/workers``."""
        return self._ask(router, "/workers", "SGLANG_KEVLAR_ADMIN_API_KEY")["workers"]

    def status(self, pod: str) -> dict[str, Any]:
        return self._ask(pod, "/kevlar/status", "SGLANG_KEVLAR_API_KEY")

    def _ask(self, pod: str, path: str, key_variable: str) -> Any:
        """Return the JSON of a route of the server in this pod."""
        ask = f'wget -qO- --header="Authorization: Bearer ${key_variable}" http://127.0.0.1:30000{path}'
        return json.loads(self.kubectl("exec", pod, "--", "/busybox", "sh", "-c", ask))

    def streams(self, service: str, name: str, folder: str = "streams", flags: Sequence[str] = ()) -> Streams:
        """``name``: as for `apply`. Clients send the key of the release, or else that of the plain manifests."""
        entry = '--template={{index .data "api-key" | base64decode}}'
        api_key = self.kubectl("get", "secret", f"{name}-keys" if name in RELEASES else "kevlar-cluster", entry)
        address = self.kubectl("get", "service", service, "-o", "jsonpath={.spec.clusterIP}")
        return Streams(f"http://{address}:30000", api_key, FOLDER / folder, flags)


class Result(NamedTuple):
    is_right: bool
    output: str


class Streams:
    """Clients outside the cluster. The constructor returns once they have received their first responses."""

    def __init__(self, url: str, api_key: str, folder: Path, flags: Sequence[str]) -> None:
        """``folder`` and ``flags`` are arguments of streams.py."""
        command = [*nodes.inside("cp"), sys.executable, Path(__file__).with_name("streams.py"), url, folder, *flags]
        self._process = subprocess.Popen(
            [str(part) for part in command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "SGLANG_KEVLAR_API_KEY": api_key},
        )
        # After a failed scenario the clients would wait for their streams from a cluster that is gone.
        atexit.register(self._process.kill)
        print(f"waiting for the first responses from {url}", file=sys.stderr, flush=True)
        self._read()

    def _read(self) -> str:
        assert self._process.stdout is not None
        if line := self._process.stdout.readline():
            return line.strip()
        raise SystemExit("error: the client process exited")

    def result(self) -> Result:
        """Return the tally of the responses that have finished since the last call."""
        self._send("")
        return self._judge()

    def fewer(self) -> None:
        """Keep only the clients with long responses."""
        self._send("fewer")

    def more(self) -> None:
        self._send("more")

    def _send(self, order: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{order}\n")
        self._process.stdin.flush()

    def end(self) -> Result:
        """Wait for the in-flight responses."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        result = self._judge()
        self._process.wait()
        return result

    def _judge(self) -> Result:
        output = self._read()
        found = json.loads(output)
        return Result(found["right"] == found["answers"], output)
