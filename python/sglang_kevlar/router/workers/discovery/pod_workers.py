"""Derives the workers from the current pods.

A worker is an address, and pods reuse addresses. The API server reports each pod on its own, so for a while two pods
may show the same address, in any order. So no event decides by itself: it only says which addresses to look at again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import NamedTuple

from sglang_kevlar.router.workers.discovery.registry import WorkerRegistry
from sglang_kevlar.router.workers.table import ExternalWorker, TooManyWorkersError, WorkerAddress

logger = logging.getLogger(__name__)

NOT_READY = "its pod is not ready"


class LivePod(NamedTuple):
    """A pod that has an address, and is not terminating."""

    address: WorkerAddress
    is_ready: bool


class PodWorkers:
    """All selectors of a router share one, because a prefill pod may get a decode pod's address."""

    def __init__(self, registry: WorkerRegistry) -> None:
        self._registry = registry
        #: by label selector and name; a selector is missing until its pods have been listed
        self._pods: dict[str, dict[str, LivePod]] = {}

    def replace(self, labels: str, pods: Iterable[LivePod]) -> None:
        """``pods`` are now all the pods that match the selector ``labels``."""
        self._pods[labels] = {pod.address.pod: pod for pod in pods}
        known = [worker.url for worker in self._registry.active_workers() if worker.named.labels == labels]
        self._derive([*known, *(pod.address.url for pod in self._pods[labels].values())])

    def update(self, labels: str, name: str, pod: LivePod | None) -> None:
        """One pod has changed. ``pod`` is None if it is no longer live."""
        before = self._pods[labels].pop(name, None)
        if pod is not None:
            self._pods[labels][name] = pod
        self._derive([each.address.url for each in (before, pod) if each is not None])

    def _derive(self, urls: Iterable[str]) -> None:
        pods_at: dict[str, list[LivePod]] = {url: [] for url in urls}
        for pods in self._pods.values():
            for pod in pods.values():
                if pod.address.url in pods_at:
                    pods_at[pod.address.url].append(pod)
        workers = {worker.url: worker for worker in self._registry.active_workers()}
        for url, claimants in pods_at.items():
            worker = workers.get(url)
            is_ours = worker is None or worker.named.labels in self._pods  # not an operator's, or an unlisted pod's
            if is_ours:
                self._settle(worker, claimants)

    def _settle(self, worker: ExternalWorker | None, claimants: list[LivePod]) -> None:
        """Add, withhold or remove the worker of one address. ``claimants``: the pods that show this address."""
        own = next((pod for pod in claimants if worker is not None and pod.address.pod == worker.named.pod), None)
        ready = next((pod for pod in (own, *claimants) if pod is not None and pod.is_ready), None)
        if ready is not None and ready is not own:
            try:
                self._registry.register(ready.address)
            except TooManyWorkersError as error:
                logger.error("Ignoring pod %s: %s", ready.address.pod, error)
        if worker is None:
            return
        if ready is None and own is None:
            self._registry.leave(worker)
        elif worker.withheld == (NOT_READY if ready else ""):
            self._registry.withhold(worker, "" if ready else NOT_READY)
