"""The state of a worker group: the only record of whether it starts, serves or is lost.

An *epoch* is one run of a group's processes, from their start until one of them crashes. A `GroupLifecycle` belongs to
one epoch and not to the group, because the frontend handles events a moment after they happen, when the group may
already be in its next epoch.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

from sglang_kevlar.core import clock
from sglang_kevlar.core.adapter_holders import AdapterState, KnownAdapter
from sglang_kevlar.core.batch_sizes import BatchRules
from sglang_kevlar.core.causes import STALL_SYMPTOMS, Suspicion, Symptom
from sglang_kevlar.core.failure_detection import EpochWatch
from sglang_kevlar.core.group_limits import UNLIMITED
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.layout import Layout, ReducedLayout
from sglang_kevlar.core.marks import Marks
from sglang_kevlar.core.prefill_time import PrefillTime
from sglang_kevlar.core.prefix_index import PrefixIndex
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.weights_identity import PodFiles, WeightsIdentity
from sglang_kevlar.core.weights_name import CHANGING, WeightsName
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport
from sglang_kevlar.pod_protocol.sibling_report import SiblingReport

if TYPE_CHECKING:
    from sglang_kevlar.core.group_messages import KillGroupMessage

Role = Literal["active", "standby"]
#: core/README.md has the table of these states, and of what leads from one to the next.
State = Literal["starting", "joining", "out_of_rotation", "serving", "over"]
#: The role of an external worker under SGLang's PD disaggregation. Empty: it does both prefill and decode.
WorkerType = Literal["", "prefill", "decode"]
#: what users see in /kevlar/status
ShownState = Literal["starting", "ready", "suspect", "down", "draining"]
#: Who has drained a group; each ends only its own drain. A rolling update has `GroupLifecycle.is_updating_weights`.
DrainOwner = Literal["operator", "audit", "device"]
#: These keep a group out of service until further notice, and not only for a move.
HOLDING_DRAIN_OWNERS: frozenset[DrainOwner] = frozenset({"operator", "audit"})
#: `KnownGroup.withheld` of a group that leaves for good
REMOVED = "it was removed"
#: A group's weights may change this often while one of its former streams waits for a token.
MAX_EARLIER_IDENTITIES = 16


class GroupLifecycle:
    """One epoch of a group.

    The group's `GroupTable` begins and ends the epoch. In between, `core.failover` lets it join and serve.
    """

    def __init__(self, known: KnownGroup, epoch: int, watch: EpochWatch, cause: str = "") -> None:
        self.known = known
        self.group = known.id
        self.epoch = epoch
        self.state: State = "starting"
        #: the state in which it ended
        self.ended_in: State | None = None
        #: why the previous epoch ended, until this one is ready; later, why this one ended
        self.cause = cause
        #: whether the group has said that no next epoch follows by itself, as when it has no devices
        self.stays_down = False
        #: evidence about the processes
        self.watch = watch
        #: whether the frontend was told that the group is suspect, and that it is held up
        self.reported_health = (False, False)
        #: the order to kill this epoch, repeated if it reports after it was declared lost
        self.kill: KillGroupMessage | None = None
        #: which weights the group has
        self.identity = WeightsIdentity()
        #: the weights that it has left, each with the time of that (monotonic); the oldest first
        self._earlier_identities: deque[tuple[float, WeightsIdentity]] = deque(maxlen=MAX_EARLIER_IDENTITIES)
        #: whether the group is loading other files, so that the fingerprint in `identity` is out of date
        self.awaits_weights_id = False
        #: whether an earlier group with weights of this name had another id
        self.has_replaced_weights = False
        #: whether the group has every update in `weights.update_log`, so that the next frontend need not replay them
        self.has_all_updates = False
        #: how many requests of other frontends or clients the group reports
        self.foreign_requests = 0
        #: of an external worker: whether it reports that its KV cache is nearly full
        self.is_kv_full = False
        #: of an external worker: the wire ids of the unstarted requests that were evidently queued at the last poll
        self.passed_over: set[str] = set()
        #: how many requests its last report has in its queue, less those that have moved since
        self.queue_length = 0
        #: of an external worker: the wire ids of the requests that wait in the router for a place in that queue
        self.waiting_for_capacity: set[str] = set()
        #: the last report of each DP rank, and when one came (monotonic time)
        self.ranks: dict[int, RankReport] = {}
        self.reported_at = math.inf
        #: equal for groups that should be equally fast; empty while that is unknown
        self.hardware = ""
        #: None if the frontend cannot limit the group's batches, as those of an external worker
        self.batch_rules: BatchRules | None = None
        #: when the frontend connected to it (monotonic time)
        self.connected_at = 0.0
        #: when the probation of its reset ends, as its supervisor has said (monotonic time; `core.recovery`)
        self.worn_until = -math.inf
        #: whether the group has a switch for the reset; an external worker has none
        self.knows_reset = False
        #: whether the group's weights may outlive its ranks in daemons of its own (`weights.daemons`)
        self.has_weight_daemons = False
        #: the type of the group's GPUs; empty on a CPU, and for an external worker
        self.gpu_name = ""
        #: the LoRA adapters that an external worker has listed; empty for other groups, which all have the same
        self.adapters: dict[str, KnownAdapter] = {}
        #: stands for the worker's reply from which `adapters` was read; None once a request has contradicted it
        self.adapters_source: object = None
        #: None in the configured layout
        self.reduced: ReducedLayout | None = None
        #: the optional features that are switched off (`core.feature_switches`)
        self.features_off: frozenset[str] = frozenset()
        #: how many times slower than others the group is (`core.slow_groups`); exactly 1 unless it `is_slow`
        self.slowdown = 1.0
        #: whether a slow group may have recovered, which only a request can show
        self.needs_speed_trial = False
        #: whether it has not replied to the last request that was replayed to it, and so may carry that out yet
        self.owes_reply = False
        #: whether the group is being drained for a rolling weight update
        self.is_updating_weights = False
        #: the group that had the shadow of this epoch's KV when the epoch ended
        self.shadow_holder: int | None = None
        #: of an external worker that has siblings: its last report, which stays when the epoch ends
        self.sibling: SiblingReport | None = None
        #: of such a worker: what shows that it will exit on purpose (`pod_protocol.handover`); empty if nothing does
        self.ending = ""
        #: whether a client has got a token from this epoch
        self.has_delivered = False
        #: of a decode worker: the prefill workers whose KV has reached it, and so will again
        self.partners: set[GroupLifecycle] = set()
        #: what it has probably cached
        self.prompts = PrefixIndex()
        self.prefill_time = PrefillTime()

    @property
    def weights(self) -> WeightsName:
        """The name in `identity`; `CHANGING` during an update, or if it is unknown."""
        return self.identity.name

    @weights.setter
    def weights(self, name: WeightsName) -> None:
        self.identify(name=name)

    def identify(
        self, *, name: WeightsName | None = None, label: str | None = None, fingerprint: str | None = None
    ) -> None:
        """Note what has become known about the group's weights. None leaves a field of `identity` as it is."""
        known = self.identity
        self.identity = replace(
            known,
            name=known.name if name is None else name,
            label=known.label if label is None else label,
            fingerprint=known.fingerprint if fingerprint is None else fingerprint,
        )
        if known.without_name().differs_from(self.identity):
            self._earlier_identities.append((clock.monotonic(), known))

    def change_weights(self, label: str, files: PodFiles | None = None) -> None:
        """An external worker reports other weights than before. They have no probe yet."""
        self._earlier_identities.append((clock.monotonic(), self.identity))
        self.identity = WeightsIdentity(self.weights, label, files=files)

    def has_changed_weights_since(self, time: float) -> bool:
        return any(left_at > time for left_at, _ in self._earlier_identities)

    def identity_at(self, time: float) -> WeightsIdentity:
        """`identity` as of a monotonic time, with what has become known about those weights since."""
        return next((earlier for left_at, earlier in self._earlier_identities if left_at > time), self.identity)

    @property
    def exact_weights(self) -> WeightsName:
        """The name with the fingerprint, for all that is valid only with these very weights, such as KV."""
        if self.weights == CHANGING or self.awaits_weights_id:
            return CHANGING
        return WeightsName(f"{self.weights} {self.identity.fingerprint}".rstrip())

    def adapter_digest(self, name: str) -> str:
        """That of the files with which an external worker serves an adapter; empty if it is unknown."""
        known = self.adapters.get(name)
        return known.digest if known is not None and known.is_served else ""

    def note_missing_adapter(self, name: str) -> None:
        """The group has refused a request for this adapter. The next poll shows whether it has the adapter again."""
        if name in self.adapters and self.adapters[name].is_served:
            self.adapters[name] = self.adapters[name]._replace(state=AdapterState.MISSING)
            self.adapters_source = None

    def worn_s(self, now: float) -> float:
        """For how much longer a failure of its ranks may be due to their reset."""
        return max(0.0, self.worn_until - now)

    def __str__(self) -> str:
        return f"worker group {self.group} (epoch {self.epoch})"

    def __repr__(self) -> str:
        return f"<{self}, {self.state}>"

    # ---- what others ask -----------------------------------------------------------------------------------------

    @property
    def serves(self) -> bool:
        """Whether the group gets requests."""
        return self.state == "serving"

    @property
    def is_up_to_date(self) -> bool:
        """Whether it has the same weights and adapters as the others, so that it could serve."""
        return self.state in ("out_of_rotation", "serving")

    @property
    def has_joined(self) -> bool:
        """Whether the group is up to date, or was when the epoch ended."""
        return (self.ended_in or self.state) in ("out_of_rotation", "serving")

    @property
    def is_ready(self) -> bool:
        """Whether all its processes are ready."""
        return self.state not in ("starting", "over")

    @property
    def is_over(self) -> bool:
        return self.state == "over"

    @property
    def has_failed_to_start(self) -> bool:
        """Whether the epoch ended before it could serve. Epoch 0 is no start."""
        return self.is_over and self.epoch > 0 and not self.has_joined

    @property
    def is_cordoned(self) -> bool:
        """Whether it gets no new requests: it is drained, withheld, ending, or to get other weights."""
        return self.is_updating_weights or bool(self.known.drains or self.known.withheld or self.ending)

    @property
    def is_leaving(self) -> bool:
        """Whether it leaves for good."""
        return self.is_exiting or bool(self.ending) or self.known.withheld == REMOVED

    @property
    def max_context_tokens(self) -> int:
        """The longest context from which a request can start or resume."""
        return self.known.limits.max_req_input_len

    @property
    def reduced_layout(self) -> Layout | None:
        """Groups exchange KV or weights only if this is equal."""
        return None if self.reduced is None else self.reduced.layout

    @property
    def is_slow(self) -> bool:
        return self.slowdown > 1

    @property
    def suspicions(self) -> tuple[Suspicion, ...]:
        """What may be wrong with the group, and is not proven yet."""
        return self.watch.suspicions

    @property
    def why_suspect(self) -> str:
        return "; ".join(each.text for each in self.suspicions)

    @property
    def held_up(self) -> bool:
        """Whether its requests should migrate, because a process is held up or the group `is_exiting`."""
        return Symptom.HELD_UP in self.watch.symptoms or self.is_exiting

    @property
    def is_stalled(self) -> bool:
        """Whether it has shown no progress for far longer than usual, as on a hung GPU (`core.stall`)."""
        return self.watch.stall is not None or not STALL_SYMPTOMS.isdisjoint(self.watch.symptoms)

    @property
    def is_exiting(self) -> bool:
        """Whether the group ends as soon as it has no request."""
        return Symptom.EXITING in self.watch.symptoms

    # ---- what happens --------------------------------------------------------------------------------------------

    def become_ready(self) -> None:
        """All processes are ready. The frontend now connects, and replays the updates since the start."""
        self._transition("joining", "starting")
        self.cause = ""

    def join(self) -> None:
        """The group has all updates."""
        self._transition("out_of_rotation", "joining")

    def serve(self) -> None:
        assert not self.is_cordoned, f"{self} is cordoned"
        self._transition("serving", "out_of_rotation")

    def leave_rotation(self) -> None:
        self._transition("out_of_rotation", "serving")

    def mark_out_of_date(self) -> None:
        """The group gets other weights, or has to show that it has all changes."""
        self._transition("joining", "out_of_rotation", "serving")

    def report_queues(self, ranks: Mapping[int, RankReport], now: float) -> None:
        self.ranks.update(ranks)
        self.queue_length, self.reported_at = sum(rank.queued for rank in self.ranks.values()), now

    def dequeue(self, wire_rid: str) -> None:
        """A queued request moves away."""
        if wire_rid in self.waiting_for_capacity:
            self.waiting_for_capacity.remove(wire_rid)
        else:
            self.queue_length = max(0, self.queue_length - 1)

    @property
    def queued_requests(self) -> int:
        return self.queue_length + len(self.waiting_for_capacity)

    @property
    def reported_requests(self) -> int:
        """Of all frontends, running or queued."""
        return sum(rank.running + rank.queued for rank in self.ranks.values())

    def cap_foreign_requests(self) -> None:
        """`core.rebalance` counts foreign requests only at its polls. In between, a burst would avoid an idle group."""
        self.foreign_requests = min(self.foreign_requests, self.reported_requests)

    def end(self, cause: str) -> None:
        """The processes have exited, or will be killed. This state is final."""
        if not self.is_over:
            self.state, self.ended_in = "over", self.state
        self.cause = cause

    def _transition(self, state: State, *before: State) -> None:
        assert self.state in before, f"{self!r} cannot be {state} now"
        self.state = state


class KnownGroup:
    """What this process knows of one group: what lasts across epochs, and the current epoch."""

    #: whether the group resumes exactly every request that is resumable at all
    exact = True
    #: whether it is a replica of another server (`core.borrowing`)
    is_borrowed = False
    #: whether a supervisor of ours restarts it after a crash
    is_supervised = True

    def __init__(self, group: int, role: Role, args: FailoverSettings) -> None:
        self.id = group
        self.role: Role = role
        #: for each owner of a drain: when the remaining requests migrate (monotonic time)
        self.drains: dict[DrainOwner, float] = {}
        #: any other reason why the group gets no requests although it could serve: it leaves, or its pod is not ready
        self.withheld = ""
        #: what each request that runs on the group is marked with
        self.marks: Marks = {}
        #: of a remote group or an external worker: what it says of its audits (`integrity.shared_findings`)
        self.corruption: CorruptionReport | None = None
        #: whether a restart has left an external worker with other weights than the rest (`router.workers.weights`)
        self.weights_differ = False
        #: whether those are weights that the rest have left, so that it gets only what they cannot start soon
        self.is_outdated = False
        self.worker_type: WorkerType = ""
        #: those of the last epoch that was ready
        self.limits = UNLIMITED
        #: when that epoch was lost (monotonic time)
        self.lost_at = -math.inf
        #: the prompts that were replicated to its store, which outlives its ranks
        self.stored = PrefixIndex()
        #: the one that the group's host repeats at present
        self.hang_report: HangReport | None = None
        #: epoch 0 until the group is first heard of
        self.lifecycle = GroupLifecycle(self, 0, EpochWatch(args, 0.0))

    @property
    def epoch(self) -> int:
        return self.lifecycle.epoch

    @property
    def key(self) -> str:
        """Identifies the group for the next frontend, which may give it another id."""
        return str(self.id)

    def readmit(self) -> None:
        """An operator lets the group serve like the others although it `is_outdated`."""

    def migrates_in(self, now: float) -> float | None:
        """Seconds until the requests of a draining group migrate."""
        return max(0.0, min(self.drains.values()) - now) if self.drains else None

    @property
    def shown(self) -> ShownState:
        lifecycle = self.lifecycle
        if not lifecycle.is_ready:
            return "down" if lifecycle.is_over else "starting"
        if self.drains or self.withheld or lifecycle.ending:
            return "draining"
        if lifecycle.suspicions:
            return "suspect"
        return "starting" if lifecycle.state == "joining" else "ready"


def choose_serving(lifecycles: Collection[GroupLifecycle], wanted: int) -> None:
    """Decide which of these groups get requests.

    Every active group serves if it can, and a standby for each of the ``wanted`` ones that cannot. If none is wanted,
    because all have left on purpose, all standbys serve. A suspect group serves only when no other is left: on a
    machine with too little CPU, all groups may be suspect at once. A worker with outdated weights serves beside
    those, and replaces none of them (`placement.is_current`). A prefill or decode worker serves only while one of
    its partners does.
    """
    able: dict[tuple[str, bool, bool], list[GroupLifecycle]] = {}
    for lifecycle in lifecycles:
        if lifecycle.is_up_to_date and not lifecycle.is_cordoned:
            kind = lifecycle.weights, lifecycle.has_replaced_weights, lifecycle.known.worker_type == "prefill"
            able.setdefault(kind, []).append(lifecycle)
    serving: set[GroupLifecycle] = set()
    for fit in able.values():
        serving |= _with_needed_standbys([each for each in fit if not each.known.is_outdated], wanted)
        serving |= {each for each in fit if each.known.is_outdated and not each.suspicions}
        if serving.isdisjoint(fit):
            serving.update(fit)
    serving = _without_unpaired(serving)
    for lifecycle in lifecycles:
        if lifecycle.serves and lifecycle not in serving:
            lifecycle.leave_rotation()
        elif not lifecycle.serves and lifecycle in serving:
            lifecycle.serve()


def _with_needed_standbys(fit: list[GroupLifecycle], wanted: int) -> set[GroupLifecycle]:
    can = [lifecycle for lifecycle in fit if not lifecycle.suspicions] or fit
    active = [lifecycle for lifecycle in can if lifecycle.known.role == "active"]
    standby = [lifecycle for lifecycle in can if lifecycle.known.role == "standby"]
    return {*active, *standby[: max(0, (wanted or len(fit)) - len(active))]}


def _without_unpaired(serving: set[GroupLifecycle]) -> set[GroupLifecycle]:
    paired = {lifecycle for lifecycle in serving if lifecycle.partners & serving}
    paired |= {partner for lifecycle in paired for partner in lifecycle.partners}
    return {lifecycle for lifecycle in serving if not lifecycle.known.worker_type or lifecycle in paired}
