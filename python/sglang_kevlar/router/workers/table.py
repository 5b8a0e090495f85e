"""The state of the external workers that one frontend knows. Workers may be added and removed at run time.

`core.membership` does the same for local groups. The frontend cannot start or kill an external worker. A worker that
comes back at the same address begins a new epoch. This module must stay importable without SGLang and torch.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import count
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import REMOVED, KnownGroup
from sglang_kevlar.core.group_limits import UNLIMITED
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import Event, GroupTable
from sglang_kevlar.core.queue_rules import QueueRules
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.server_info import ServerFacts
from sglang_kevlar.router.workers.weights import (
    Difference,
    Sighting,
    WeightsHistory,
    differences,
    note_update,
)

#: At this limit, a new worker evicts the one that has been unreachable for longest.
MAX_WORKERS = 1024
#: For this long after it became unreachable, a worker still counts among the groups that should serve.
FAILOVER_RESERVE_S = 60.0
#: How the end of a pod's grace period looks from outside. Its network may go before its connections are closed.
_ENDS_OF_A_POD = ("exit", "hang", "network")


class TooManyWorkersError(Exception):
    """The worker limit is reached, and no worker is unreachable and could be evicted."""


class WorkerAddress(msgspec.Struct, frozen=True):
    """How a worker was registered. Saved so that the next frontend finds the worker after a crash."""

    url: str
    #: The worker's API key. None forwards the client's key.
    key: str | None = None
    #: The worker's pod, if service discovery found it.
    pod: str = ""
    #: The label selector that matched that pod.
    labels: str = ""
    #: That pod's node.
    node: str = ""


def addresses_from_flags(args: KevlarArgs, key: str | None) -> list[WorkerAddress]:
    """The workers of --worker-urls. ``key``: the value of --api-key."""
    return [WorkerAddress(url, args.worker_api_key or key) for url in args.worker_urls]


class ExternalWorker(KnownGroup):
    exact = False
    is_supervised = False

    def __init__(self, group: int, named: WorkerAddress, args: KevlarArgs) -> None:
        super().__init__(group, "active", args)
        self.named = named
        #: The connections of the current epoch, or of the current try to begin one.
        self.http = WorkerHttp(named.url, named.key)
        #: Monotonic time since which the worker has been unreachable; None while it is reachable.
        self.unreachable_since: float | None = None
        #: Why the worker cannot serve, according to this process's last probe; empty if it can.
        self.unfit = ""
        #: Whether the worker must generate a token before it serves again. Set after a hang.
        self.needs_token_check = False
        #: Whether its URL must show one model on many connections before it serves again. Set after it led to another.
        self.needs_model_check = False
        #: Whether a probe must first ask if it is shutting down. Set from one probe until it is unreachable.
        self.needs_shutdown_check = False
        self.weights = WeightsHistory()
        #: How its weights differ from the others' since its restart; None if they do not.
        self.difference: Difference | None = None
        #: When `weights_probe` last saw it paused (monotonic time).
        self.paused_at = -math.inf
        #: For `weights_probe`: when its last probe began, and when the next may (monotonic time; infinite if none is
        #: due). And how many probes in a row have lost their connection, and how many were aborted or got a 5xx.
        self.probed_at = -math.inf
        self.probe_due_at = math.inf
        self.broken_probes = 0
        self.failed_probes = 0
        #: How often `weights_probe` may still repeat the probe of its join while no client generates.
        self.idle_retries = 0
        self.on_readmitted: Callable[[], None] = lambda: None
        #: How long the worker gets no requests after the frontend has fenced it.
        self.backoff = Backoff(args.restart_backoff, args.restart_backoff_max)

    @property
    def url(self) -> str:
        return self.named.url

    @property
    def key(self) -> str:
        return self.url

    @property
    def host(self) -> str:
        """The worker's node, as the worker or Kubernetes names it; otherwise the host in its URL."""
        reported = "" if self.lifecycle.sibling is None else self.lifecycle.sibling.host
        return reported or self.named.node or urlsplit(self.url).hostname or ""

    def readmit(self) -> None:
        if self.is_outdated:
            self.weights.is_readmitted = True
            self.on_readmitted()

    @property
    def weights_report(self) -> str:
        """For the log and the status; empty unless its weights differ."""
        if self.difference is None:
            return ""
        report = f"since its restart it serves {self.weights.current}, and others serve {self.difference.theirs}"
        if self.is_outdated:
            report += (
                ". It gets only the requests that they cannot start soon, and its responses are marked: update it, or "
                f"readmit it with `ctl undrain {self.id}`"
            )
        return report


class ExternalWorkerTable(GroupTable[ExternalWorker]):
    _args: KevlarArgs

    def __init__(self, args: KevlarArgs, first: int) -> None:
        """``first``: the group id of the first worker."""
        super().__init__(args)
        self._first = first
        #: The last epoch of each unused id, so that the next worker with this id reuses no epoch number.
        self._epochs: dict[int, int] = {}

    def add(self, named: WorkerAddress) -> ExternalWorker:
        """Add a worker with a new URL. Raises TooManyWorkersError."""
        if len(self.groups) >= MAX_WORKERS:
            raise TooManyWorkersError(f"the limit of {MAX_WORKERS} workers is reached, and all are reachable")
        group = next(id for id in count(self._first) if id not in self.groups)
        g = self.groups[group] = ExternalWorker(group, named, self._args)
        g.lifecycle.epoch = self._epochs.pop(group, 0)
        return g

    def longest_unreachable(self) -> ExternalWorker | None:
        away = [(g.unreachable_since, g.id) for g in self.groups.values() if g.unreachable_since is not None]
        return self.groups[min(away)[1]] if away else None

    def forget(self, g: ExternalWorker, now: float) -> list[Event]:
        """Remove a worker. Its id may be reused."""
        events = self.ends(g, g.epoch, Loss("left", REMOVED, now), now)
        del self.groups[g.id]
        self._epochs[g.id] = g.epoch
        return events

    def answers(self, g: ExternalWorker, facts: ServerFacts, now: float) -> list[Event]:
        """Begin an epoch for a worker that passed its probe."""
        g.role, g.worker_type = "active", facts.worker_type
        g.unreachable_since, g.unfit, g.needs_token_check = None, "", False
        g.needs_model_check = False
        rules = QueueRules.from_flags(facts.info, facts.ranks)
        info = InitInfo(max_total_num_tokens=facts.capacity, request_places=facts.places, queue_rules=rules)
        if facts.limits != UNLIMITED:
            info.max_req_input_len = facts.limits.max_req_input_len
            info.max_req_len = facts.limits.max_req_len
        info.describe_caches(facts.info)
        return self.begins(g, info, now)

    def observe_weights(self, g: ExternalWorker, seen: Sighting, begins_epoch: bool) -> None:
        if (left := g.weights.observe(seen, begins_epoch)) is not None:
            running = [each.weights for each in self.groups.values() if each.lifecycle.is_ready]
            away = [each.weights for each in self.groups.values() if not each.lifecycle.is_ready]
            note_update(left, running, away)

    def compare_weights(self) -> list[ExternalWorker]:
        """Find the workers whose weights differ since a restart, and the outdated ones among them.

        Returns the workers for which either has changed. An updated worker still counts while it is expected back, or
        its crash would make the outdated ones current just as its requests come to them.
        """
        found = differences(
            {
                g.id: g.weights
                for g in self.groups.values()
                if g.lifecycle.is_ready or (g.role == "active" and g.weights.left)
            }
        )
        changed = []
        for g in self.groups.values():
            g.difference = found.get(g.id) if g.lifecycle.is_ready else None
            is_outdated = g.difference is not None and g.difference.is_outdated and not g.weights.is_readmitted
            state = g.difference is not None, is_outdated
            if state != (g.weights_differ, g.is_outdated):
                g.weights_differ, g.is_outdated = state
                changed.append(g)
        return changed

    def mark_unreachable(self, g: ExternalWorker, why: str, now: float) -> None:
        """Record that the worker is unreachable."""
        g.unreachable_since = now if g.unreachable_since is None else g.unreachable_since
        g.unfit = g.lifecycle.cause or why
        g.needs_shutdown_check = False
        if now - g.unreachable_since >= FAILOVER_RESERVE_S:
            g.role = "standby"

    def ends(self, g: ExternalWorker, epoch: int, loss: Loss, now: float) -> list[Event]:
        is_planned = g.lifecycle.sibling is not None and g.lifecycle.is_leaving and loss.kind in _ENDS_OF_A_POD
        if events := super().ends(g, epoch, replace(loss, kind="left") if is_planned else loss, now):
            g.needs_token_check = loss.kind == "hang"  # a hung worker may still respond over HTTP
        return events

    def suspect(self, g: ExternalWorker, why: str) -> list[Event]:
        """Mark the worker as suspect for the reason ``why``, or clear the suspicion if ``why`` is empty."""
        g.lifecycle.watch.adopt([Suspicion(why)] if why else [])
        return self._suspicion_event(g)
