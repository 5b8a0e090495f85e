"""Sibling pods with a cluster key behind our router, and the loss of a whole pod."""

from __future__ import annotations

import contextlib
import os
import signal
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx

from kevlar_testing import shared_memory
from kevlar_testing.e2e.pods import KevlarPod, running_siblings, wait_for_kv_holder
from kevlar_testing.e2e.server import Server
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys
from sglang_kevlar.pod_protocol.sibling_report import REPORT_FIELD, REPORT_HEADER

#: the flags of the router without SGLang
RELAY_MODE = ("--router-mode", "relay")


class PodFleet:
    """The indexes of ``pods`` are the router's group ids."""

    def __init__(self, pods: Sequence[KevlarPod], router: Server) -> None:
        self.pods = pods
        self.router = router
        #: the processes of each pod that has got a signal
        self._signalled: dict[int, list[int]] = {}
        self._launch_ids = [pod.server.launch_id() for pod in pods]

    def prefilled(self) -> Counter[int]:
        """`BatchFaults.prefilled` of all pods. Subtract an earlier result to count from then on."""
        return sum((pod.faults.prefilled() for pod in self.pods), Counter())

    def survivors(self) -> list[KevlarPod]:
        return [pod for index, pod in enumerate(self.pods) if index not in self._signalled]

    def holder_of(self, index: int) -> int:
        """The pod that has the copy of this pod's KV."""
        holder = self.pods[index].server.group(0)["shadow"]["to"]
        (found,) = (pod for pod in self.survivors() if pod.server.status()["siblings"]["name"] == holder)
        return self.pods.index(found)

    def wait_for_kv_holders(self) -> None:
        for pod in self.survivors():
            wait_for_kv_holder(pod.server)
        eventually(self._holders_are_reported, 60)

    def _holders_are_reported(self) -> bool:
        reports = [_report_of(pod) for pod in self.survivors()]
        return {report["holder"] for report in reports} <= {report["server"] for report in reports}

    def signal(self, index: int, sig: signal.Signals) -> None:
        """As in a container, SIGTERM reaches only the first process, and any other signal all of them at once."""
        server = self.pods[index].server
        pids = self._signalled[index] = [server.process.pid, *server.descendants()]
        if sig == signal.SIGTERM:
            server.process.send_signal(sig)
        else:
            _signal_all(pids, signal.SIGSTOP)  # otherwise a process could report the end of another
            _signal_all(pids, sig)

    def remove_signalled(self) -> None:
        """A container's shared memory goes with it."""
        for index, pids in self._signalled.items():
            _remove_container(pids, self._launch_ids[index])


def kill_pod(pod: KevlarPod) -> None:
    """End all of a pod's processes at once."""
    launch_id, pids = pod.server.launch_id(), [pod.server.process.pid, *pod.server.descendants()]
    _signal_all(pids, signal.SIGSTOP)
    _remove_container(pids, launch_id)


def _remove_container(pids: Sequence[int], launch_id: str) -> None:
    _signal_all(pids, signal.SIGKILL)
    for file in shared_memory.DIRECTORY.glob(f"*{launch_id}*"):
        file.unlink(missing_ok=True)


def _report_of(pod: KevlarPod) -> dict[str, Any]:
    return httpx.get(f"{pod.url}/v1/loads", headers={REPORT_HEADER: b"1"}, timeout=60).json()[REPORT_FIELD]


def _signal_all(pids: Sequence[int], sig: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, sig)


@contextlib.contextmanager
def running_fleet(
    model: Path,
    folder: Path,
    *pod_flags: str,
    count: int = 4,
    router_flags: Sequence[str] = RELAY_MODE,
    env: Mapping[str, str] = {},
) -> Iterator[PodFleet]:
    """Yields when each pod replicates its KV to a sibling, and serves in the router. ``env``: of the pods."""
    flags = ("--audit-share", "0", *pod_flags)  # an audit would prefill too
    # A forked process has prometheus_client in its multiprocess mode, which a relay does not use.
    is_cold = {"relay", "--enable-metrics"} <= {*router_flags}
    environment = {keys.ENVIRONMENT: keys.generate(), **env}
    with (
        running_siblings(count, model, folder, *flags, env=environment) as pods,
        Server(None, folder / "router.log", *router_flags, behind=[pod.url for pod in pods], cold=is_cold) as router,
    ):
        fleet = PodFleet(pods, router)
        fleet.wait_for_kv_holders()
        try:
            yield fleet
        finally:
            fleet.remove_signalled()
