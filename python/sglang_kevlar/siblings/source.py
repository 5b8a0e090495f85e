"""The borrower's side: the replicas that siblings lend, as borrowed groups of the failover core."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import EpochId, FailureFacts
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import GroupLifecycle, KnownGroup
from sglang_kevlar.core.group_limits import GroupLimits
from sglang_kevlar.core.group_messages import KillGroupMessage, LossKind
from sglang_kevlar.core.group_source import GroupSource, Place, QueuedChannel
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import Event, GroupReady, GroupTable
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.siblings.locations import Location
from sglang_kevlar.siblings.neighbours import MAX_SIBLINGS, Neighbours
from sglang_kevlar.siblings.protocol import (
    BorrowerNeed,
    Cancel,
    Link,
    Offer,
    Output,
    Replica,
    Request,
    ToBorrower,
    Withdrawal,
)

logger = logging.getLogger(__name__)

#: A sibling that has lent nothing for this long gives its place to another, if there is one.
IDLE_AFTER_S = 10.0
#: how often the choice of siblings is reviewed while nothing happens
REVIEW_INTERVAL_S = 1.0
#: Limit of queued outputs. A frontend that exceeds it cannot keep up, and ends the link.
MAX_WAITING = 65_536
#: How often a link that has broken under requests is dialled again at once. What broke it may hit a handshake too.
REDIALS = 3
#: `Sibling.offer` until the first one of a replica has come
NO_OFFER = Offer()


@dataclass(frozen=True)
class Disconnect:
    """Why a link has ended, or never began."""

    reason: str
    #: whether the other server has other flags, another key, or does not lend at all
    is_mismatch: bool = False
    #: whether the address is this server's own
    is_own: bool = False
    #: whether the other process has exited without a word, which one of our requests may have caused
    is_crash: bool = False


@dataclass
class BrokenLink:
    """A link has ended under requests. Only the next link can tell whether the lender's replica has failed."""

    #: what was lent, and its epoch here
    replica: Replica
    epoch: int
    #: whether the replica had stalled before
    was_stalled: bool
    failed_dials: int = 0

    def was_to(self, replica: Replica) -> bool:
        return (replica.server, replica.instance) == (self.replica.server, self.replica.instance)


class Engine(Protocol):
    """The engine's messages, as the borrower needs them."""

    def is_abort(self, message: Any) -> bool: ...

    def abort_of(self, rid: str, abort: Any) -> Any:
        """What a scheduler replies to ``abort`` for a request in its queue."""

    def encode_request(self, message: Any) -> bytes:
        """Raises CannotSendError."""

    def decode_output(self, payload: bytes) -> Any:
        """Raises ValueError."""


class Sibling(KnownGroup):
    """One of the places for a sibling. Each replica that is lent there is an epoch."""

    is_borrowed = True

    def __init__(self, group: int, args: FailoverSettings) -> None:
        super().__init__(group, "standby", args)
        self.vacate()

    def vacate(self) -> None:
        #: None while the place is free
        self.link: Link | None = None
        self.address = ""
        #: the name of its host; its address until it has said
        self.name = ""
        #: whether the handshake is complete
        self.is_connected = False
        #: None while it lends nothing
        self.replica: Replica | None = None
        self.offer = NO_OFFER
        self.channel: SiblingChannel | None = None
        #: the last link to this address, until `Borrower` knows what has become of its replica
        self.broken_link: BrokenLink | None = None
        #: why it lends nothing, and since when (monotonic time)
        self.reason = "connecting"
        self.unavailable_since = math.inf
        #: It gets no request until then, because it has returned one that its offer seemed to cover.
        self.full_until = 0.0
        #: whether its stores have been given this server's KV
        self.has_held_kv = False
        #: the last one that it was sent
        self.need = BorrowerNeed()

    @property
    def lends(self) -> bool:
        return self.lifecycle.is_up_to_date


class SiblingChannel(QueuedChannel):
    """Besides the engine's outputs, it delivers the lender's `Marks` and `Return`."""

    remote = True

    def __init__(self, sibling: Sibling, lifecycle: GroupLifecycle, source: SiblingGroups) -> None:
        assert sibling.link is not None and sibling.replica is not None
        super().__init__(lifecycle, Place(sibling.name, host=source.location_of(sibling).node, local=False))
        self._link = sibling.link
        self._lent_epoch = sibling.replica.epoch
        self._source = source

    def send(self, message: Any) -> None:
        if self.closed or self.lifecycle.is_over:
            return
        engine = self._source.engine
        if not engine.is_abort(message):
            payload = engine.encode_request(message)
            self._link.send(Request(self._lent_epoch, message.rid, self.lifecycle.identity.fingerprint, payload))
            return
        # The abort ends here at once, so that no client waits for a lender that hangs.
        for rid in self._source.aborted_by(message, self.lifecycle):
            self._link.send(Cancel(rid))
            self.put(engine.abort_of(rid, message))

    def put(self, message: Any) -> bool:
        return len(self._waiting) < MAX_WAITING and super().put(message)


class SiblingGroups(GroupSource):
    """Keeps links to the siblings that `Neighbours` wants, and turns their messages into events of the core."""

    is_borrowed = True
    table: GroupTable[Sibling]

    def __init__(
        self,
        args: FailoverSettings,
        on_event: Callable[[Event], None],
        dial: Callable[[Sibling], Link],
        engine: Engine,
    ) -> None:
        """
        Args:
            args: the flags.
            on_event: see `GroupSource`.
            dial: begins to connect to the sibling's address. Until it is closed, the link then calls `on_connected`,
                `on_message` and `on_disconnected`.
            engine: reads and writes the engine's messages.
        """
        super().__init__(GroupTable(args), on_event)
        first = args.worker_groups
        self.table.groups.update({group: Sibling(group, args) for group in range(first, first + MAX_SIBLINGS)})
        self.engine = engine
        self.neighbours = Neighbours()
        #: Set by `Borrower`: the wire ids on a group that an abort ends, and what follows a sibling's new offer.
        self.aborted_by: Callable[[Any, GroupLifecycle], list[str]]
        self.on_offer: Callable[[Sibling], None]
        #: Also set by `Borrower`: whether requests run on a sibling, and what follows when its server has gone.
        self.has_requests: Callable[[Sibling], bool]
        self.on_server_gone: Callable[[EpochId], None]
        self._dial = dial
        #: addresses, the best holder of KV first
        self._wanted: list[str] = []
        self._review_at = 0.0

    def start(self) -> None:
        """`review` opens the links, once a lookup has found addresses."""

    def close(self) -> None:
        for sibling in self.linked():
            assert sibling.link is not None
            sibling.link.close()

    def location_of(self, sibling: Sibling) -> Location:
        return self.neighbours.locations.get(sibling.address, Location())

    def linked(self) -> list[Sibling]:
        """The best holder of KV first."""
        order = {address: number for number, address in enumerate(self._wanted)}
        linked = (sibling for sibling in self.table.groups.values() if sibling.link is not None)
        return sorted(linked, key=lambda sibling: order.get(sibling.address, len(order)))

    # ---- which siblings --------------------------------------------------------------------------------------------

    def review(self, is_in_use: Callable[[Sibling], bool]) -> None:
        """Open and close links. One that ``is_in_use`` stays."""
        now = clock.monotonic()
        if now < self._review_at:
            return
        self._review_at = now + REVIEW_INTERVAL_S
        linked = {sibling.address: sibling for sibling in self.linked()}
        idle = [address for address, each in linked.items() if now - each.unavailable_since > IDLE_AFTER_S]
        self._wanted = self.neighbours.wanted(linked, idle, now)
        for address, sibling in linked.items():
            if address not in self._wanted and not is_in_use(sibling):
                if address in idle:
                    self.neighbours.on_rejected(address, sibling.reason, now, was_idle=True)
                self._drop(sibling, Loss("left", "another sibling has taken its place", now))
        missing = (address for address in self._wanted if address not in linked)
        free = [sibling for sibling in self.table.groups.values() if sibling.link is None]
        for sibling, address in zip(free, missing, strict=False):
            self._connect(sibling, address)

    def _connect(self, sibling: Sibling, address: str) -> None:
        sibling.address = address
        sibling.name = address
        sibling.link = self._dial(sibling)

    def _drop(self, sibling: Sibling, loss: Loss) -> None:
        if sibling.link is not None:
            sibling.link.close()
        self._end_epoch(sibling, loss)
        sibling.vacate()

    # ---- calls from a link -----------------------------------------------------------------------------------------

    def on_connected(self, sibling: Sibling, name: str) -> None:
        sibling.name = name
        sibling.is_connected = True

    def on_message(self, sibling: Sibling, message: ToBorrower) -> None:
        if isinstance(message, Replica):
            self._on_replica(sibling, message)
        elif isinstance(message, Offer):
            sibling.offer = message
            self.on_offer(sibling)
        elif isinstance(message, Withdrawal):
            self._on_withdrawal(sibling, message)
        elif sibling.channel is not None:
            try:
                output = self.engine.decode_output(message.payload) if isinstance(message, Output) else message
            except ValueError as error:
                self._reject(sibling, Disconnect(f"its output cannot be read: {error}"))
                return
            if not sibling.channel.put(output):
                self._reject(sibling, Disconnect("this frontend does not keep up with its outputs"))

    def on_disconnected(self, sibling: Sibling, disconnect: Disconnect) -> None:
        """A lender closes the link of a borrower that was silent, which looks like the end of the lender's server."""
        broken, address = sibling.broken_link, sibling.address
        if sibling.replica is not None and self.has_requests(sibling):
            broken = BrokenLink(sibling.replica, sibling.epoch, sibling.offer.is_stalled)
        elif broken is not None:
            broken.failed_dials += 1
            if not broken.was_stalled and not sibling.is_connected:
                self.on_server_gone((sibling.id, broken.epoch))
        if broken is None or broken.failed_dials >= REDIALS:
            self._reject(sibling, disconnect)
            return
        self._drop(sibling, _loss_after(disconnect, sibling))
        sibling.broken_link = broken
        self._connect(sibling, address)

    def _reject(self, sibling: Sibling, disconnect: Disconnect) -> None:
        now, address = clock.monotonic(), sibling.address
        if disconnect.is_own:
            self.neighbours.on_own(address)
        else:
            earlier = self.neighbours.rejections.get(address)
            if earlier is None or earlier.reason != disconnect.reason:
                level = logging.INFO if disconnect.is_mismatch else logging.DEBUG
                logger.log(level, "Sibling %s is not used: %s", address, disconnect.reason)
            self.neighbours.on_rejected(address, disconnect.reason, now, disconnect.is_mismatch)
        self._drop(sibling, _loss_after(disconnect, sibling))
        self._review_at = 0.0

    def _on_replica(self, sibling: Sibling, replica: Replica) -> None:
        now = clock.monotonic()
        self._end_epoch(sibling, Loss("left", "it lends another replica", now))
        self.neighbours.on_lends(sibling.address)
        sibling.replica = replica
        sibling.reason = ""
        sibling.unavailable_since = math.inf
        sibling.limits = GroupLimits(*replica.limits)
        sibling.stored.blocks.clear()
        events = self.table.begins(sibling, InitInfo(), now)
        sibling.lifecycle.identify(name=AT_START, fingerprint=replica.weights_id)
        sibling.channel = SiblingChannel(sibling, sibling.lifecycle, self)
        self.act(events)

    def _on_withdrawal(self, sibling: Sibling, withdrawal: Withdrawal) -> None:
        now, failure = clock.monotonic(), withdrawal.failure
        loss = Loss("left", withdrawal.reason, now)
        if failure is not None:
            facts = FailureFacts(is_from_outside=not failure.is_unexplained, is_out_of_memory=failure.is_from_load)
            loss = Loss("exit", withdrawal.reason, now - failure.lasted_s, facts=facts)
        self._end_epoch(sibling, loss)
        sibling.reason = withdrawal.reason
        sibling.unavailable_since = math.inf if withdrawal.awaits_listing else min(now, sibling.unavailable_since)

    def _end_epoch(self, sibling: Sibling, loss: Loss) -> None:
        sibling.replica = None
        sibling.channel = None
        sibling.offer = NO_OFFER
        named = Loss(loss.kind, f"sibling {sibling.name}: {loss.cause}", loss.since, facts=loss.facts)
        self.act(self.table.ends(sibling, sibling.epoch, named, clock.monotonic()))

    # ---- calls from the core ---------------------------------------------------------------------------------------

    def open(self, ready: GroupReady) -> SiblingChannel:
        channel = self.table.groups[ready.group].channel
        assert channel is not None and channel.lifecycle is ready.lifecycle, "the core opens no epoch that is over"
        return channel

    def end(self, order: KillGroupMessage) -> None:
        """The lender's replica is not ours to restart, so this server only stops using it."""
        sibling = self.table.groups[order.group]
        if sibling.link is not None:
            self._reject(sibling, Disconnect(order.cause))

    def describe(self, group: Sibling) -> dict[str, Any]:
        return {"name": group.name}


def _loss_after(disconnect: Disconnect, sibling: Sibling) -> Loss:
    may_be_our_fault = disconnect.is_crash or sibling.offer.is_stalled
    kind: LossKind = "exit" if may_be_our_fault else "network"
    return Loss(kind, disconnect.reason, clock.monotonic())
