"""The Prometheus metrics of SGLang-Kevlar. They appear on SGLang's /metrics, and use the same multiprocess mode.

The frontend records them. Counters and histograms continue when the frontend restarts: the files of the dead process
stay in PROMETHEUS_MULTIPROC_DIR, and are added up. Gauges must not outlive their process. Their modes begin with
`live`, and the next start removes the files of dead processes. A launch may have several frontends, whose gauges are
put together.

A counter with labels starts with a zero for each value of the labels. Prometheus' `increase()` compares with an earlier
value. Without the zero it would miss the first event, and an alert would stay silent.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from itertools import product
from types import SimpleNamespace
from typing import Any, Literal, get_args

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import FailureKind
from sglang_kevlar.core.group_messages import GroupFormed, LossKind
from sglang_kevlar.core.interfaces import DiscardOutcome, ResponseOutcome
from sglang_kevlar.core.waiting import WaitReason
from sglang_kevlar.observability.failover_record import PLANNED_KINDS
from sglang_kevlar.observability.hosts import KnownHosts
from sglang_kevlar.observability.interruptions import InterruptionCause

#: Gauges that are 1 for each set of labels to which a condition applies: their help text and their labels.
CONDITIONS = {
    "group_host": ("The node on which a worker group runs.", ("group", "host")),
    "sibling_protection": ("What this server's siblings would do for it if it failed now.", ("state",)),
    "feature_off": ("An optional feature is off in a worker group.", ("group", "feature", "cause")),
    "batch_limit": ("A worker group runs smaller batches after crashes, as with these flags.", ("group", "flags")),
    "group_weights_differ": ("A restart has left an external worker with other weights than the rest.", ("group",)),
    "device_quarantined": ("A GPU is out of service (quarantined).", ("host", "device", "uuid")),
    "group_displaced": ("A worker group runs on other or fewer GPUs than it was configured with.", ("name", "layout")),
}

#: Gauges whose series are shown only while they are not 0, because every rollout brings new labels.
_SHOWN_UNLESS_ZERO = ("sglang_kevlar_sibling_requests", "sglang_kevlar_group_host")

#: files of gauges that only count while their process lives; SGLang uses the modes livesum and mostrecent
_LIVE_GAUGE = re.compile(r"gauge_(?:live[a-z]*|mostrecent)_(\d+)\.db")

#: Upper bounds in seconds. The end of a process is noticed within a millisecond, a hang may be noticed only after
#: minutes.
DETECTION_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120)
STALL_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
HOLD_BUCKETS = (0.01, 0.05, 0.1, 0.5, 1, 2.5, 5, 10, 20, 30, 45, 60, 120)

#: What a router with SGLang may lack to parse a request.
Unprotected = Literal["files", "chat", "tools", "field", "route", "settings", "refused"]
#: Why a crash can end a relayed response: its route, a field that needs the lost worker, or a replay that may differ.
NoFailover = Literal["route", "field", "replay"]
#: Why a request is in relay mode. "release": the workers run another one. "standalone": the router runs without SGLang.
#: "record": only a carried record resumes it exactly.
RelayReason = Literal[Unprotected, "release", "standalone", "record"]
#: upper bounds in seconds for a copy of weights from one group to another
TRANSFER_BUCKETS = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300)
#: "changed": the weights were changed during the transfer, so it does not count
TransferOutcome = Literal["done", "changed", "failed"]

AuditKind = Literal["kv", "known_answer"]
AuditResult = Literal["healthy", "corrupt", "inconclusive"]

#: gauges about KV that a group did not compute, or keeps for others; they start from zero with each epoch of the group
KV_GAUGES = {
    "shadow_linked": "1 while the group's KV cache is being replicated.",
    "shadow_coverage": "Fraction of the running requests' KV cache that is replicated; 1 if no request runs.",
    "shadow_lag_tokens": "Tokens whose KV is not yet replicated, on the rank that is furthest behind.",
    "shadow_lag_seconds": "Age of the oldest KV that is not yet replicated.",
    "shadow_sent_bytes": "Bytes of KV that all ranks have replicated since the group started.",
    "shadow_saved_tokens": "Tokens that were not replicated again because a copy existed (shared prefixes).",
    "shadow_dropped_tokens": "Tokens that were not replicated because they were evicted from the KV cache first.",
    "shadow_store_tokens": "Tokens of replicated KV in this group's store in host memory.",
    "shadow_store_capacity_tokens": "Capacity of this group's store for replicated KV, in tokens.",
    "shadow_store_lookups": "Prefix lookups in this group's store for replicated KV.",
    "shadow_store_hits": "Prefix lookups that found replicated KV in this group's store.",
    "shadow_promoted_tokens": "Tokens of replicated KV that the group loaded from host memory into its KV pool.",
    "shadow_promoted_ahead_tokens": "Tokens of replicated KV that were loaded before their requests migrated.",
    "shadow_audited_blocks": "Blocks of replicated KV that were compared with recomputed KV (--shadow-audit).",
    "shadow_wrong_blocks": "Blocks of replicated KV that differed from recomputed KV.",
    "shadow_rejected_frames": "KV replication messages that the group rejected.",
    "kv_kept_tokens": "Tokens whose KV survived the group's last restart.",
}


#: SGLang's gauges of groups on other hosts, which have no /metrics, and the fields of `LoadSnapshot` with their values
LOAD_GAUGES = {
    "num_running_reqs": "num_running_reqs",
    "num_queue_reqs": "num_waiting_reqs",
    "token_usage": "token_usage",
    "gen_throughput": "gen_throughput",
}
#: the ``worker_group`` under which ``sglang:num_queue_reqs`` has the requests that a frontend holds
FRONTEND_LABEL = "frontend"

MEDIA_TYPE = "text/plain; version=0.0.4"
#: a line with labels, of one of our metrics or of the `LOAD_GAUGES`
_OWN_SAMPLE = re.compile(
    rf"(?m)^(?P<name>sglang_kevlar_\w+|sglang:(?:{'|'.join(LOAD_GAUGES)}))\{{(?P<labels>.*)\}} (?P<value>\S+)\n"
)
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


def shadow_gauges(status: dict[str, Any]) -> dict[str, float]:
    """The values of `KV_GAUGES` in the part ``shadow`` of a group's status (`kv.replication.status`)."""
    store = status["store"]
    known = {"linked": float(status["to"] is not None), "lag_seconds": status["lag_ms"] / 1e3, **status, **store}
    known |= {f"store_{name}": value for name, value in store.items()}
    return {name: known[name.removeprefix("shadow_")] for name in KV_GAUGES if name.startswith("shadow_")}


class NoMetrics:
    """Records nothing, for a server without metrics. The methods are a list of what can be recorded."""

    def failover(self, group: int, cause: str, detection_s: float) -> None:
        """A group was lost. ``cause`` is a label, one of a few words, and not the text for the log."""

    def redirect(self, group: int) -> None:
        """A request was taken from ``group``, which was lost."""

    def queue_move(self, group: int) -> None:
        """A request that was queued on ``group`` was moved to a group with capacity."""

    def resumed(self, stall_s: float | None, recomputed_tokens: int, restored_tokens: int) -> None:
        """A migrated request has its next token, after a stall of ``stall_s`` seconds, if that is known."""

    def interrupted(self, cause: InterruptionCause, outcome: ResponseOutcome) -> None:
        """A response that was interrupted has ended. Only the layer that has its client calls this."""

    def recomputed(self, tokens: int) -> None:
        """A migrated request has recomputed tokens in an attempt that gave it no token."""

    def approximate(self) -> None:
        """A request has resumed, but its response may differ from a failure-free one."""

    def borrowed(self) -> None:
        """A request was sent to a sibling's replica."""

    def siblings(self, available: int, borrowed: Mapping[str, int], lent: Mapping[str, int]) -> None:
        """How many siblings this server can borrow from. By sibling: the requests that run there, and here for it."""

    def hosts(self, groups: Iterable[Mapping[str, Any]]) -> None:
        """Where the groups run now. ``groups``: as in the status."""

    def hand_off(self, group: int, pause_s: float, recomputed_tokens: int) -> None:
        """A request has its first token from a decode group, after a handoff from the prefill group ``group``."""

    def refused(self, kind: str) -> None: ...

    def kv_discard(self, outcome: DiscardOutcome) -> None:
        """All cached KV was to be discarded, because some of it was corrupt."""

    def audit(self, kind: AuditKind, result: AuditResult) -> None: ...

    def audit_tokens(self, tokens: int) -> None:
        """A worker group has computed so many tokens for an audit."""

    def unprotected(self, why: NoFailover) -> None:
        """A request was relayed to an external worker without mid-stream failover."""

    def router_request(self, relay_reason: RelayReason | None) -> None:
        """A router has begun a response, in relay mode or, with None, in token mode."""

    def hold(self, seconds: float) -> None:
        """A request was held for so many seconds, until a group took it or it was refused."""

    def held(self, requests: int) -> None:
        """So many requests are held now."""

    def waiting(self, reasons: Mapping[str, int]) -> None:
        """So many requests wait in this frontend now, by `WaitReason`."""

    def frontend_queue(self, model: str, requests: int, frontend: int = 0) -> None:
        """Show held requests in SGLang's queue gauge. ``frontend``: the index among those that share a port."""

    def slowdown(self, group: int, factor: float) -> None:
        """See `GroupLifecycle.slowdown`."""

    def group(self, group: int, *, ready: bool, epoch: int) -> None: ...

    def requests(self, counts: dict[int, int]) -> None:
        """How many requests each group has now. A group that is not in ``counts`` has left."""

    def kv(self, group: int, values: dict[str, float]) -> None:
        """A group reports about its KV. The names in ``values`` are those in KV_GAUGES."""

    def load(self, group: int, name: str, model: str, load: Any) -> None:
        """What a group on another host has to do. ``name``: its --name. ``load``: a `LoadSnapshot`."""

    def conditions(self, name: str, current: set[Any]) -> None:
        """One of `CONDITIONS` applies to exactly these tuples of labels."""

    def left(self, group: int) -> None:
        """A group left on purpose."""

    def keep(self, groups: Collection[int]) -> None:
        """Show nothing of groups that are not among these: they are known no more."""

    def formed(self, group: int, how: str, seconds: float) -> None:
        """A group became ready ``seconds`` after its epoch began. ``how``: see `core.group_messages.GroupFormed`."""

    def recovered(self, group: int, method: str, reason: str) -> None:
        """A group is ready again. See `core.recovery.Recovery`."""

    def weight_transfer(self, outcome: TransferOutcome, size: int, seconds: float) -> None:
        """A try to give a group the weights of another has ended. ``size``: number of bytes that were copied."""


class PrometheusMetrics(NoMetrics):
    """Records metrics for Prometheus. ``groups``: ids of the groups of this host; others are added when they join.

    Raises RuntimeError if prometheus_client was imported before PROMETHEUS_MULTIPROC_DIR was set, because /metrics
    would not show the values then. Create only one in a process: prometheus_client registers the names globally.
    """

    def __init__(self, groups: Iterable[int], is_shared: bool = True) -> None:
        """``is_shared``: False in a router without SGLang, whose one process has all values (`exposition`)."""
        #: return further metric families, whose values are in this process alone
        self.collectors: list[Callable[[], Iterable[Any]]] = []
        if is_shared:
            self._share_with_other_processes()
        from prometheus_client import Counter, Gauge, Histogram, disable_created_metrics

        disable_created_metrics()  # type: ignore[no-untyped-call]  # the multiprocess mode has none either

        def gauge(name: str, text: str, labels: tuple[str, ...] = (), mode: Any = "livemostrecent") -> Any:
            return Gauge(f"sglang_kevlar_{name}", text, labels, multiprocess_mode=mode)

        def counter(name: str, text: str, labels: tuple[str, ...] = ()) -> Any:
            return Counter(f"sglang_kevlar_{name}", text, labels)

        def histogram(name: str, text: str, buckets: tuple[float, ...]) -> Any:
            return Histogram(f"sglang_kevlar_{name}", text, buckets=buckets)

        self._conditions = {name: (gauge(name, *described), set[Any]()) for name, described in CONDITIONS.items()}
        self._failovers = counter("failovers_total", "Failures of worker groups.", ("group", "cause"))
        self._host_failures = counter(
            "host_failures_total", "Unplanned failures of worker groups, by their node.", ("host", "replica")
        )
        self._hosts = KnownHosts()
        self._redirects = counter("redirects_total", "Requests migrated from a failed worker group.", ("group",))
        self._interrupted = counter(
            "interrupted_responses_total",
            "Responses that a failure or a planned move has interrupted, each counted once in a fleet when it ends.",
            ("cause", "outcome"),
        )
        self._queue_moves = counter(
            "queue_moves_total", "Requests moved from the queue of a full worker group.", ("group",)
        )
        self._approximate = counter("approximate_answers_total", "Migrated requests whose output may have changed.")
        self._borrowed = counter("borrowed_requests_total", "Times that a request was sent to a sibling's replica.")
        self._lenders = gauge("siblings_available", "Siblings whose replica this server can borrow.", mode="livemax")
        of_siblings = "Requests that run on a sibling (borrowed), or run here for one (lent)."
        self._of_siblings = gauge("sibling_requests", of_siblings, ("direction", "sibling"), "livesum")
        #: the labels of that gauge whose value is not 0
        self._busy_siblings: set[tuple[str, str]] = set()
        self._recomputed = counter("recomputed_tokens_total", "Tokens recomputed for migrated requests.")
        self._restored = counter("restored_tokens_total", "Tokens of migrated requests whose KV cache was reused.")
        self._hand_overs = counter(
            "hand_overs_total", "Requests handed off from a prefill group to a decode group.", ("group",)
        )
        self._hand_over_recomputed = counter("hand_over_recomputed_tokens_total", "Tokens recomputed after handoffs.")
        self._hand_over_pause = histogram(
            "hand_over_pause_seconds", "Inter-token latency at a prefill-to-decode handoff.", STALL_BUCKETS
        )
        self._refused = counter("refused_requests_total", "Requests that no worker group could finish.", ("kind",))
        self._discards = counter("kv_discards_total", "Times that corrupt KV was discarded everywhere.", ("outcome",))
        self._audits = counter("audits_total", "Audits for silent corruption.", ("kind", "result"))
        self._audit_tokens = counter("audit_tokens_total", "Tokens that worker groups computed for audits.")
        self._unprotected = counter(
            "unprotected_requests_total",
            "Requests relayed to an external worker without mid-stream failover, by reason.",
            ("why",),
        )
        self._router_requests = counter(
            "router_requests_total", "Responses of a router, by mode and the reason for relay mode.", ("mode", "why")
        )
        self._held = gauge("held_requests", "Requests that wait for a worker group.", mode="livesum")
        self._waiting = gauge("waiting_requests", "Requests that wait in the frontend.", ("reason",), "livesum")
        # A frontend that starts does not know the groups yet, and says 0.
        self._ready = gauge("group_ready", "1 while the worker group serves.", ("group",), "livemax")
        epoch = "Epoch of the worker group: a number that increases at each of its starts."
        self._epoch = gauge("group_epoch", epoch, ("group",), "livemax")
        slowdown = "How many times slower than comparable worker groups this one decodes; 1 unless it is slow."
        self._slowdown = gauge("group_slowdown", slowdown, ("group",), "livemax")
        having = "In-flight requests of the worker group, including those relayed to an external worker."
        self._requests = gauge("group_requests", having, ("group",), "livesum")
        wanted = "Worker groups that should be serving: the most that served at once, minus those that were removed."
        # Not before it is known: an autoscaler would read 0 as "none wanted" when a frontend starts again.
        self._new_wanted = partial(gauge, "wanted_groups", wanted, (), "livemax")
        self._wanted: Any = None
        self._load = {
            name: Gauge(
                f"sglang:{name}",
                f"SGLang's {name} of a worker group on another host.",
                ("model_name", "worker_group", "group_name"),
                multiprocess_mode="livemostrecent",
            )
            for name in LOAD_GAUGES
        }
        self._queue_gauge: Any = None
        self._kv = {name: gauge(name, text, ("group",)) for name, text in KV_GAUGES.items()}
        self._detection = histogram("detection_seconds", "Time from a failure to its detection.", DETECTION_BUCKETS)
        self._stall = histogram(
            "redirect_stall_seconds",
            "Time from a migrated request's last token (or from the failure, if it had none) to its next token.",
            STALL_BUCKETS,
        )
        self._hold = histogram("hold_seconds", "Time that requests waited for a worker group.", HOLD_BUCKETS)
        self._formed = counter("groups_formed_total", "Worker groups that became ready.", ("group", "how"))
        self._formed_seconds = counter(
            "groups_formed_seconds_total", "Seconds that worker groups took to become ready.", ("group", "how")
        )
        self._recoveries = counter(
            "recoveries_total",
            "Recoveries of worker groups, by their method and by why no faster one applied.",
            ("group", "method", "reason"),
        )
        self._transfers = counter("weight_transfers_total", "Attempted weight copies between groups.", ("outcome",))
        self._transferred = counter("weight_transfer_bytes_total", "Bytes of weights copied between groups.")
        self._transfer = histogram(
            "weight_transfer_seconds", "Seconds that a complete copy of weights took.", TRANSFER_BUCKETS
        )
        self._known: set[int] = set()
        self._serving: set[int] = set()
        self._most = 0
        #: the groups of which something is shown; None: all
        self._shown: set[int] | None = None
        self.held(0)
        self.waiting({})
        for kind in get_args(FailureKind):
            self._refused.labels(kind)
        for labels in product(get_args(InterruptionCause), ("saved", "lost", "aborted")):
            self._interrupted.labels(*labels)
        for result in get_args(DiscardOutcome):
            self._discards.labels(result)
        for labels in product(get_args(AuditKind), get_args(AuditResult)):
            self._audits.labels(*labels)
        for why in (*get_args(Unprotected), "replay"):
            self._unprotected.labels(why)
        self._by_relay_reason: dict[RelayReason | None, Any] = {
            why: self._router_requests.labels("relay", why) for why in get_args(RelayReason)
        }
        self._by_relay_reason[None] = self._router_requests.labels("token", "")
        for outcome in get_args(TransferOutcome):
            self._transfers.labels(outcome)
        for group in groups:
            self._introduce(group)

    def _share_with_other_processes(self) -> None:
        directory = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
        if not directory:
            raise RuntimeError("PROMETHEUS_MULTIPROC_DIR is not set")
        forget_dead_processes(directory)
        # This import has to come after the check, because prometheus_client reads the environment when it is imported.
        from prometheus_client import values

        if not getattr(values.ValueClass, "_multiprocess", False):
            raise RuntimeError("prometheus_client was imported before PROMETHEUS_MULTIPROC_DIR was set")

    def page(self, rendered: bytes) -> bytes:
        """Return /metrics, from what prometheus_client has rendered in the text format.

        It cannot remove a series from its files, so outdated ones are left out here. The `collectors` are added.
        """
        from prometheus_client import generate_latest

        groups = None if self._shown is None else {None, FRONTEND_LABEL, *map(str, self._shown)}
        shown = _OWN_SAMPLE.sub(lambda line: line[0] if self._is_shown(line, groups) else "", rendered.decode())
        families = [family for collect in self.collectors for family in collect()]
        return shown.encode() + generate_latest(SimpleNamespace(collect=lambda: families))

    def exposition(self) -> bytes:
        """The `page` of a process that shares no metrics with others."""
        from prometheus_client import generate_latest

        return self.page(generate_latest())

    def _introduce(self, group: int) -> None:
        """Set everything that can happen to a group to zero before it happens."""
        if self._shown is not None:
            self._shown.add(group)
        if group in self._known:
            return
        self._known.add(group)
        self._ready.labels(group).set(0)
        self._epoch.labels(group).set(0)
        self._slowdown.labels(group).set(1)
        self._redirects.labels(group)
        self._hand_overs.labels(group)
        for cause in get_args(LossKind):
            self._failovers.labels(group, cause)
        for how in get_args(GroupFormed):
            self._formed.labels(group, how)
            self._formed_seconds.labels(group, how)

    def router_request(self, relay_reason: RelayReason | None) -> None:
        self._by_relay_reason[relay_reason].inc()

    def failover(self, group: int, cause: str, detection_s: float) -> None:
        self._failovers.labels(group, cause).inc()
        self._detection.observe(detection_s)
        if cause not in PLANNED_KINDS and group in self._hosts.of_group:
            self._host_failures.labels(*self._hosts.of_group[group]).inc()

    def hosts(self, groups: Iterable[Mapping[str, Any]]) -> None:
        self._hosts.update(groups, clock.monotonic())
        of_group = self._hosts.of_group
        for labels in set(of_group.values()):
            self._host_failures.labels(*labels)
        self.conditions("group_host", {(str(group), labels.host) for group, labels in of_group.items() if labels.host})

    def redirect(self, group: int) -> None:
        self._redirects.labels(group).inc()

    def queue_move(self, group: int) -> None:
        self._queue_moves.labels(group).inc()

    def interrupted(self, cause: InterruptionCause, outcome: ResponseOutcome) -> None:
        self._interrupted.labels(cause, outcome).inc()

    def resumed(self, stall_s: float | None, recomputed_tokens: int, restored_tokens: int) -> None:
        if stall_s is not None:
            self._stall.observe(stall_s)
        self._recomputed.inc(recomputed_tokens)
        self._restored.inc(restored_tokens)

    def recomputed(self, tokens: int) -> None:
        self._recomputed.inc(tokens)

    def approximate(self) -> None:
        self._approximate.inc()

    def borrowed(self) -> None:
        self._borrowed.inc()

    def siblings(self, available: int, borrowed: Mapping[str, int], lent: Mapping[str, int]) -> None:
        self._lenders.set(available)
        counts = {("borrowed", name): count for name, count in borrowed.items() if count}
        counts |= {("lent", name): count for name, count in lent.items() if count}
        for labels in self._busy_siblings | counts.keys():
            self._of_siblings.labels(*labels).set(counts.get(labels, 0))
        self._busy_siblings = {*counts}

    def hand_off(self, group: int, pause_s: float, recomputed_tokens: int) -> None:
        self._hand_overs.labels(group).inc()
        self._hand_over_pause.observe(pause_s)
        self._hand_over_recomputed.inc(recomputed_tokens)

    def refused(self, kind: str) -> None:
        self._refused.labels(kind).inc()

    def unprotected(self, why: NoFailover) -> None:
        self._unprotected.labels(why).inc()

    def hold(self, seconds: float) -> None:
        self._hold.observe(seconds)

    def held(self, requests: int) -> None:
        self._held.set(requests)

    def waiting(self, reasons: Mapping[str, int]) -> None:
        for reason in WaitReason:
            self._waiting.labels(reason.value).set(reasons.get(reason, 0))

    def frontend_queue(self, model: str, requests: int, frontend: int = 0) -> None:
        if self._queue_gauge is not None:  # a router's workers may serve another model by now
            self._queue_gauge.set(0)
        if requests:
            name = f"{socket.gethostname()}/{frontend}"
            self._queue_gauge = self._load["num_queue_reqs"].labels(model, FRONTEND_LABEL, name)
            self._queue_gauge.set(requests)

    def slowdown(self, group: int, factor: float) -> None:
        self._slowdown.labels(group).set(factor)

    def group(self, group: int, *, ready: bool, epoch: int) -> None:
        self._introduce(group)
        self._ready.labels(group).set(int(ready))
        self._epoch.labels(group).set(epoch)
        (self._serving.add if ready else self._serving.discard)(group)
        self._want(self._most)

    def left(self, group: int) -> None:
        self._serving.discard(group)
        self._want(self._most - 1)

    def _want(self, groups: int) -> None:
        self._most = max(groups, len(self._serving))
        if self._most and self._wanted is None:
            self._wanted = self._new_wanted()
        if self._wanted is not None:
            self._wanted.set(self._most)

    def keep(self, groups: Collection[int]) -> None:
        self._shown = {*groups}

    def _is_shown(self, line: re.Match[str], groups: Collection[str | None] | None) -> bool:
        name, labels, is_zero = line["name"], dict(_LABEL.findall(line["labels"])), float(line["value"]) == 0
        if groups is not None and _group_of(name, labels) not in groups:
            return False
        if name == "sglang_kevlar_host_failures_total":
            return json.loads(f'"{labels["host"]}"', strict=False) in self._hosts.shown
        # Some gateways read only one series of this gauge, so a frontend's is shown only while it has requests.
        is_frontend_queue = name == "sglang:num_queue_reqs" and labels.get("worker_group") == FRONTEND_LABEL
        return not (is_zero and (is_frontend_queue or name in _SHOWN_UNLESS_ZERO))

    def load(self, group: int, name: str, model: str, load: Any) -> None:
        for gauge, field in LOAD_GAUGES.items():
            self._load[gauge].labels(model, group, name).set(getattr(load, field))

    def conditions(self, name: str, current: set[Any]) -> None:
        gauge, before = self._conditions[name]
        for labels in before ^ current:  # the multiprocess mode cannot remove a series
            gauge.labels(*labels).set(labels in current)
        self._conditions[name] = gauge, current

    def requests(self, counts: dict[int, int]) -> None:
        for group in self._known | counts.keys():
            self._requests.labels(group).set(counts.get(group, 0))

    def kv(self, group: int, values: dict[str, float]) -> None:
        # For a standby on another host this may be the first report, long before the group serves.
        self._introduce(group)
        for name, value in values.items():
            self._kv[name].labels(group).set(value)

    def kv_discard(self, outcome: DiscardOutcome) -> None:
        self._discards.labels(outcome).inc()

    def audit(self, kind: AuditKind, result: AuditResult) -> None:
        self._audits.labels(kind, result).inc()

    def audit_tokens(self, tokens: int) -> None:
        self._audit_tokens.inc(tokens)

    def formed(self, group: int, how: str, seconds: float) -> None:
        self._formed.labels(group, how).inc()
        self._formed_seconds.labels(group, how).inc(seconds)

    def recovered(self, group: int, method: str, reason: str) -> None:
        self._recoveries.labels(group, method, reason).inc()

    def weight_transfer(self, outcome: TransferOutcome, size: int, seconds: float) -> None:
        self._transfers.labels(outcome).inc()
        self._transferred.inc(size)
        if outcome == "done":
            self._transfer.observe(seconds)


def _group_of(metric: str, labels: dict[str, str]) -> str | None:
    """The group that may be known no more. Those of this host always are, and have SGLang's metrics without a name."""
    if metric.startswith("sglang_kevlar_"):
        return labels.get("group")
    return labels.get("worker_group") if "group_name" in labels else None


def forget_dead_processes(directory: str) -> None:
    """Remove the gauges of dead processes, ours and SGLang's. Counters stay, because they are added up.

    Another frontend may be reading them. prometheus_client skips a live gauge's file that disappears meanwhile.
    """
    for name in os.listdir(directory):
        match = _LIVE_GAUGE.fullmatch(name)
        if match and not os.path.exists(f"/proc/{match[1]}"):
            # The supervisor of the dead process removes files, too.
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(directory, name))
