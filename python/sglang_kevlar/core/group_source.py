"""What every kind of worker group offers to the frontend. A new kind implements `GroupSource` and `Channel`.

A `GroupSource` has all groups of one kind, and reports when their epochs begin and end. A `Channel` connects the
frontend to one epoch; `QueuedChannel` has the queue that most kinds need. The core does not look into messages. With
SGLang they are those of ``io_struct`` and `worker.messages`:

* **A request** goes out as a ``TokenizedGenerateReqInput``, or as a ``ResumedGenerateReqInput`` if its client has
  tokens already. Under its id come a ``StartedReqOutput`` and then its tokens and text in ``BatchStrOutput``s, the last
  one with a finish reason. A ``QueueReportOutput`` names the requests that wait.
* **An abort** goes out as an ``AbortReq`` with that id, or with a prefix of several ids.
* **An update**, such as new weights, goes out as one of SGLang's control requests, and gets one reply.
  `Channel.refusal` says beforehand which of them the group does not take.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from sglang_kevlar.core import clock
from sglang_kevlar.core.adapter_holders import FleetAdapters
from sglang_kevlar.core.faults import Fault, Step
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_limits import UNLIMITED
from sglang_kevlar.core.group_messages import KillGroupMessage, LossKind
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.membership import Event, GroupReady, GroupTable
from sglang_kevlar.core.queue_report import ReportedQueue
from sglang_kevlar.core.resumability import ResumeKind
from sglang_kevlar.core.step_times import StepCounters

logger = logging.getLogger(__name__)


class Handover(Protocol):
    """The router's side of `pod_protocol.handover`, for one epoch of a worker."""

    #: whether the worker is sending what its holder lacks
    is_sending: bool

    def begin(self) -> bool:
        """Start the handover, unless it is under way. Returns whether requests may leave now."""


class ChannelFullError(Exception):
    """The group does not read its input, so the message was not sent."""


class CannotSendError(Exception):
    """This message cannot be sent to this kind of group. The text says why."""


@dataclass(frozen=True)
class Place:
    """Where a group runs and how other groups reach it."""

    name: str
    #: label of the host; groups with the same label may be lost together
    host: str = ""
    #: whether the group belongs to the frontend's own launch, whose ranks reach each other through files
    local: bool = True
    standby: bool = False
    #: whether the group is a prefill group
    is_prefill: bool = False
    #: version of SGLang-Kevlar that the group runs; KV is copied only within one version
    version: str = ""
    #: by rank: the address at which ranks of other hosts reach its shadow store; empty if they cannot
    endpoints: tuple[str, ...] = ()


class Channel:
    """The connection to one epoch of a group. Closing it is the fence."""

    #: whether the group is reached over a network, and its epochs are counted by this frontend alone
    remote = False
    #: whether a group that has requests keeps sending messages, so that `received` shows its progress
    reports_progress = True
    #: whether an external worker is paused, or has just become unready for a reason that is not known yet
    may_be_paused = False
    #: None unless the group is an external worker with siblings
    handover: Handover | None = None

    def __init__(self, lifecycle: GroupLifecycle, place: Place) -> None:
        self.lifecycle = lifecycle
        self.group = lifecycle.group
        self.epoch = lifecycle.epoch
        self.place = place
        #: how many messages were handled
        self.received = 0
        self.closed = False
        self.reported_queue = ReportedQueue()
        #: decides what follows a fault of the attempt with this wire id, and ends the attempt if that is the decision
        self.on_fault: Callable[[Channel, str, Fault], Awaitable[Step]]

    async def connected(self) -> bool:
        """Wait until the group can be sent to, for a limited time. Returns whether it can."""
        raise NotImplementedError

    def send(self, message: Any) -> None:
        """Raises ChannelFullError if the group does not read, or CannotSendError. A closed channel sends nothing."""
        raise NotImplementedError

    def refusal(self, message: Any) -> str | None:
        """Why the group would not accept this control request, or None. Ask this before any group gets the request."""
        return None

    def assigns_shadow(self) -> bool:
        """Whether this frontend is the one that assigns the group's shadow."""
        return True

    async def arrival(self) -> None:
        """Wait for a message. It stays in the channel, where `take_all` finds it as well.
        So no message overtakes another."""
        raise NotImplementedError

    def take(self) -> Any:
        """Return the message for which `arrival` waited."""
        raise NotImplementedError

    def take_all(self) -> list[Any]:
        """Return all messages that have arrived, so that the tokens from just before a crash are not lost."""
        raise NotImplementedError

    def load(self) -> Any:
        """The engine's snapshot of how busy the group is; None if it reports none, or the channel is closed."""
        return None

    def queued(self) -> Iterable[tuple[str, float]]:
        """The wire ids that are known to wait in the group, the most urgent first, each with the time since when."""
        return self.reported_queue

    def confirm_reports(self) -> bool:
        """False if a worker's reports on its requests may be old. It is then asked, and the core polls afterwards."""
        return True

    @property
    def held_requests(self) -> int:
        """How many requests the channel has not passed on to the group yet."""
        return 0

    def awaits_output(self, wire_rid: str) -> bool:
        """Whether an attempt may be queued although it has had output: a resume may take several requests."""
        return False

    def resume_kind(self, request: InFlight) -> ResumeKind:
        """How this group would resume a stream that runs elsewhere."""
        return ResumeKind.EXACT

    def rank_loads(self) -> Sequence[Any]:
        """SGLang's load reports that tell how long the group's forward passes have taken."""
        return () if (load := self.load()) is None else (load,)

    def step_counters(self) -> StepCounters | None:
        """None if the group does not report them."""
        return StepCounters.of(self.rank_loads())

    def close(self) -> None:
        """Fence this epoch: none of its messages arrives any more."""
        raise NotImplementedError


class QueuedChannel(Channel):
    """A channel for groups whose messages arrive one by one. The receiving code calls `put`."""

    def __init__(self, lifecycle: GroupLifecycle, place: Place) -> None:
        super().__init__(lifecycle, place)
        self._waiting: deque[Any] = deque()
        self._arrived = asyncio.Event()

    async def connected(self) -> bool:
        return not self.closed

    def put(self, message: Any) -> bool:
        """Returns False if the channel takes no more."""
        if not self.closed:
            self._waiting.append(message)
            self._arrived.set()
        return not self.closed

    async def arrival(self) -> None:
        while not self._waiting and not self.closed:
            self._arrived.clear()
            await self._arrived.wait()

    def take(self) -> Any:
        return self._waiting.popleft()

    def take_all(self) -> list[Any]:
        arrived = list(self._waiting)
        self._waiting.clear()
        return arrived

    def close(self) -> None:
        self.closed = True
        self._waiting.clear()
        self._arrived.set()


class GroupSource:
    """All groups of one kind. Call its methods on the event loop's thread only.

    A subclass observes the groups, and tells its ``table`` what it has seen. The table decides, and `act` gives its
    events to the frontend: one at a time and in order, even those that the frontend's own handler causes.
    """

    #: `KnownGroup.is_borrowed` of all its groups
    is_borrowed = False
    #: None unless its groups may differ in their LoRA adapters
    adapters: FleetAdapters | None = None

    def __init__(self, table: GroupTable[Any], on_event: Callable[[Event], None]) -> None:
        self.table = table
        self._on_event = on_event
        self._pending: deque[Event] = deque()
        self._acting = False

    # ---- what a subclass does ------------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin to observe the groups."""
        raise NotImplementedError

    def close(self) -> None:
        """Stop that. The groups go on running."""
        raise NotImplementedError

    def open(self, ready: GroupReady) -> Channel:
        """The channel to a group that has become ready. Raises OSError."""
        raise NotImplementedError

    def end(self, order: KillGroupMessage) -> None:
        """Make sure that an epoch ends that was declared lost."""
        raise NotImplementedError

    def describe(self, group: Any) -> dict[str, Any]:
        """What /kevlar/status shows of a group of the table, beside what `snapshot` knows."""
        raise NotImplementedError

    def skip_backoff(self) -> None:
        """Requests are held and no group serves: restart crashed groups at once, if this source restarts groups."""

    def release(self, group: int) -> None:
        """Tell a group that is leaving that it has no request of this frontend any more."""

    # ---- what all have -------------------------------------------------------------------------------------------

    def kill(self, group: int, epoch: int, cause: str, planned: bool = False) -> None:
        """Declare an epoch lost, so that the group restarts. Nothing happens if the epoch is over already.

        ``planned``: an operator wants this restart, so the group does not back off.
        """
        kind: LossKind = "operator" if planned else "unfit"
        self.act(self.table.declare_lost(group, epoch, cause, clock.monotonic(), kind=kind, planned=planned))

    def on_internal_error(self, group: int, epoch: int, fingerprint: frozenset[Hashable] = frozenset()) -> None:
        """Count a request that the group failed, and another group served. Too many of them make the group lost."""
        self.act(self.table.on_internal_error(group, epoch, clock.monotonic(), fingerprint))

    def snapshot(self) -> list[dict[str, Any]]:
        """For each group, its part of /kevlar/status."""
        return [
            {
                "id": g.id,
                "role": g.role,
                "state": g.shown,
                "epoch": g.epoch,
                "pids": processes({}),
                "cause": g.lifecycle.cause or g.lifecycle.why_suspect,
                "weights_differ": g.weights_differ,
                "weights_outdated": g.is_outdated,
                "slowdown": round(g.lifecycle.slowdown, 1) if g.lifecycle.is_slow else None,
                "max_req_len": None if g.limits == UNLIMITED else g.limits.max_req_len,
                "retry_in": 0.0,
                **self.describe(g),
            }
            for _, g in sorted(self.table.groups.items())
        ]

    def act(self, events: list[Event]) -> None:
        self._pending.extend(events)
        if self._acting:
            return
        self._acting = True
        try:
            while self._pending:
                event = self._pending.popleft()
                try:
                    self._on_event(event)
                except Exception:
                    logger.exception(
                        "handling %s of group %d epoch %d failed", type(event).__name__, event.group, event.epoch
                    )
                if isinstance(event, KillGroupMessage):
                    self.end(event)
        finally:
            self._acting = False


def processes(pids: Mapping[str, int], *others: str) -> dict[str, Any]:
    """``pids`` of a group in /kevlar/status. ``others``: names of processes that only some kinds of groups have."""
    ranks = sorted((name for name in pids if name.startswith("rank")), key=lambda name: int(name[4:]))
    return {
        "supervisor": pids.get("supervisor"),
        "ranks": [pids[name] for name in ranks],
        "detokenizer": pids.get("detokenizer"),
        **{name: pids.get(name) for name in others},
    }
