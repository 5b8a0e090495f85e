"""Pods with SGLang's command and the probes of public manifests, whose only change is the drop-in image.

Each pod goes through a restart that outlasts its liveness probe, and then loses its replica for good. The pods do so
side by side. This program runs in the network of the control plane, from which it reaches them.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Literal, NamedTuple

import httpx
from images import DROP_IN
from services import until
from whole_cluster import Cluster

PORT = 30000
LABEL = "probe-set"
#: The manifests allow minutes for the start, each in its own way.
START_TIMEOUT_S = 600
#: by how much a restart outlasts the liveness probe
MARGIN_S = 45
#: for a pod whose replica never returns, above the 600 s for which requests wait by default
REPLACEMENT_TIMEOUT_S = 1200
POLL_INTERVAL_S = 2
REQUEST = {
    "text": "Once upon a time",
    "sampling_params": {"temperature": 0, "max_new_tokens": 2000, "ignore_eos": True},
}
#: files of drop_in_image/sitecustomize.py
LOADED, BROKEN = "/tmp/loaded", "/tmp/broken"


def _probe(path: str | None, failures: int, period_s: int, delay_s: int = 0) -> dict[str, Any]:
    """Without a ``path``, the probe only connects."""
    action = {"tcpSocket": {"port": PORT}} if path is None else {"httpGet": {"path": path, "port": PORT}}
    times = {"periodSeconds": period_s, "timeoutSeconds": 10, "initialDelaySeconds": delay_s}
    return {**action, **times, "failureThreshold": failures}


class ProbeSet(NamedTuple):
    #: fields of a container
    probes: dict[str, dict[str, Any]]
    #: how the replica never returns: each load of the weights fails, or hangs
    last_loads: Literal["fail", "hang"]
    #: what docs/guides/kubernetes.md promises for a long restart
    leaves_service: bool = True
    keeps_stream: bool = True

    @property
    def liveness_s(self) -> int:
        probe = self.probes.get("livenessProbe")
        return 0 if probe is None else probe["failureThreshold"] * probe["periodSeconds"]


SETS = {
    "ome": ProbeSet(
        {
            "livenessProbe": _probe("/health", 5, 60),
            "readinessProbe": _probe("/health_generate", 3, 60),
            "startupProbe": _probe("/health_generate", 150, 6),
        },
        last_loads="fail",
    ),
    "llm-d": ProbeSet(
        {
            "livenessProbe": _probe("/health", 3, 10),
            "readinessProbe": _probe("/v1/models", 2, 5),
            "startupProbe": _probe("/v1/models", 60, 10),
        },
        last_loads="hang",
    ),
    "rbg-health": ProbeSet(
        {"livenessProbe": _probe("/health", 3, 30, delay_s=180), "readinessProbe": _probe("/health", 3, 10)},
        last_loads="hang",
        keeps_stream=False,
    ),
    "rbg-tcp": ProbeSet({"readinessProbe": _probe(None, 3, 10)}, last_loads="fail", leaves_service=False),
}


def _manifests(name: str) -> dict[str, Any]:
    flags = ["--model-path=/models/model", "--host=0.0.0.0", f"--port={PORT}", "--dtype=float32"]
    container = {
        "name": "sglang",
        "image": f"sglang-kevlar:{DROP_IN}",
        "command": ["python3", "-m", "sglang.launch_server", *flags, "--max-total-tokens=20000"],
        "volumeMounts": [{"name": "models", "mountPath": "/models", "readOnly": True}],
        **SETS[name].probes,
    }
    volume = {"name": "models", "persistentVolumeClaim": {"claimName": "kevlar-models", "readOnly": True}}
    specs = {
        "Pod": {"containers": [container], "volumes": [volume]},
        "Service": {"selector": {LABEL: name}, "ports": [{"port": PORT}]},
    }
    metadata = {"name": name, "labels": {LABEL: name}}
    items = [{"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec} for kind, spec in specs.items()]
    return {"apiVersion": "v1", "kind": "List", "items": items}


class Observed(NamedTuple):
    """Times are in seconds after a kill. None: that did not happen."""

    restart_s: int
    left_service_s: int | None
    killed_s: int | None
    #: whether a stream that the kill interrupted ended with the tokens of a failure-free run
    has_kept_stream: bool
    #: when the container was replaced, after the replica was lost for good
    replaced_s: int | None


class _Pod:
    def __init__(self, cluster: Cluster, name: str) -> None:
        self._kubectl, self._name, self._set = cluster.kubectl, name, SETS[name]

    def observe(self) -> Observed:
        self._kubectl("apply", "-f", "-", given=json.dumps(_manifests(self._name)))
        self._wait_until_it_serves()
        expected = self._client().post("/generate", json=REQUEST).json()["output_ids"]
        liveness = self._set.probes.get("livenessProbe", {})
        time.sleep(liveness.get("initialDelaySeconds", 0) + liveness.get("periodSeconds", 0))  # until it has begun
        restart_s = self._set.liveness_s + MARGIN_S
        has_kept_stream, left_service_s, killed_s = self._restart_slowly(restart_s, expected)
        self._wait_until_it_serves()
        return Observed(restart_s, left_service_s, killed_s, has_kept_stream, self._lose_replica())

    def _restart_slowly(self, restart_s: int, expected: list[int]) -> tuple[bool, int | None, int | None]:
        rank = self._rank()
        with self._client().stream("POST", "/generate", json={**REQUEST, "stream": True}) as response:
            events = (line.removeprefix("data: ") for line in response.iter_lines() if line.startswith("data: {"))
            last = next(events)
            self._execute("kill", "-KILL", rank)
            with ThreadPoolExecutor() as threads:
                left = threads.submit(_seconds_until, lambda: not self._is_in_service(), restart_s)
                killed = threads.submit(self._hold_restart, restart_s)
                try:
                    *_, last = last, *events
                except httpx.TransportError:
                    last = "{}"
        result = json.loads(last)
        has_resumed = result.get("meta_info", {}).get("kevlar", {}).get("redirects") == 1
        return has_resumed and result["output_ids"] == expected, left.result(), killed.result()

    def _hold_restart(self, restart_s: int) -> int | None:
        """Returns when Kubernetes has replaced the container, if it did before the restart could end."""
        killed_s = _seconds_until(lambda: self._restarts() > 0, restart_s)
        if killed_s is None:
            self._execute("rm", LOADED)
        return killed_s

    def _lose_replica(self) -> int | None:
        before = self._restarts()
        if self._set.last_loads == "fail":
            self._execute("touch", BROKEN)
        self._execute("kill", "-KILL", self._rank())
        replaced_s = _seconds_until(lambda: self._restarts() > before, REPLACEMENT_TIMEOUT_S)
        self._wait_until_it_serves()
        return replaced_s

    def _wait_until_it_serves(self) -> None:
        def serves() -> bool:
            time.sleep(POLL_INTERVAL_S)
            try:
                return self._is_in_service() and self._client().get("/health_generate", timeout=30).is_success
            except httpx.TransportError:
                return False

        until(f"pod {self._name} to serve", serves, START_TIMEOUT_S)

    def _get(self, path: str, *what: str) -> str:
        return self._kubectl("get", *what, f"--output=jsonpath={{{path}}}")

    def _client(self) -> httpx.Client:
        address = self._get(".status.podIP", "pod", self._name)
        return httpx.Client(base_url=f"http://{address}:{PORT}", timeout=REPLACEMENT_TIMEOUT_S, trust_env=False)

    def _rank(self) -> int:
        (group,) = self._client().get("/kevlar/status").json()["groups"]
        return int(group["pids"]["ranks"][0])

    def _restarts(self) -> int:
        return int(self._get(".status.containerStatuses[0].restartCount", "pod", self._name))

    def _is_in_service(self) -> bool:
        slices = ("endpointslices", f"--selector=kubernetes.io/service-name={self._name}")
        return self._get(".items[*].endpoints[*].conditions.ready", *slices) == "true"

    def _execute(self, *command: object) -> None:
        self._kubectl("exec", self._name, "--", "/busybox", *command)


def _seconds_until(condition: Callable[[], bool], timeout_s: float) -> int | None:
    began = time.monotonic()
    while (elapsed_s := time.monotonic() - began) < timeout_s:
        if condition():
            return round(elapsed_s)
        time.sleep(POLL_INTERVAL_S)
    return None


def _play(cluster: Cluster, name: str) -> bool:
    seen, promised = _Pod(cluster, name).observe(), SETS[name]
    print(f"probes of {name}: {json.dumps(seen._asdict())}", flush=True)
    has_left_service = seen.left_service_s is not None
    is_as_promised = (has_left_service, seen.has_kept_stream) == (promised.leaves_service, promised.keeps_stream)
    return is_as_promised and seen.replaced_s is not None


def main() -> int:
    cluster = Cluster()
    with ThreadPoolExecutor(len(SETS)) as threads:
        results = list(threads.map(lambda name: _play(cluster, name), SETS))
    if not all(results):
        return 1  # the pods stay, for their logs
    cluster.kubectl("delete", "pods,services", f"--selector={LABEL}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
