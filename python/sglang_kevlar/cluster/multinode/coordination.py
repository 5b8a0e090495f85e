"""Coordinates a multi-node group: what the first node knows of the others, and what they have to do.

Every node counts its own epochs. For an epoch of the group, the first node orders each other node to start one. An
order names the last epoch that the node has reported, and the node replies with a state before it gets another order.
So each epoch of a node belongs to one order. An epoch that was not ordered in the current session is killed.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from sglang_kevlar.cluster.multinode.protocol import MeetingMessage
from sglang_kevlar.cluster.protocol import GroupState
from sglang_kevlar.core.causes import Suspicion, Symptom
from sglang_kevlar.core.group_messages import LossKind
from sglang_kevlar.runtime.supervisor.controller import EpochEnd

#: phases in which ranks of a node run
RUNNING = ("starting", "ready")


@dataclass(frozen=True)
class Order:
    """Tell a node to start the epoch that follows ``after``."""

    session: str
    after: int
    start: MeetingMessage


@dataclass(frozen=True)
class Kill:
    session: str
    epoch: int
    cause: str


@dataclass(frozen=True)
class NotifyHeldUp:
    """Tell a node whether a rank of another one is held up (`core.failure_detection`)."""

    session: str
    epoch: int
    held_up: bool


#: `EpochEnd`: the group's epoch cannot continue. It is ``passing`` if a restart with the same flags may succeed.
Effect = Order | Kill | NotifyHeldUp | EpochEnd


class _Node:
    def __init__(self) -> None:
        self.session: str | None = None
        self.host = ""
        self.state: GroupState | None = None
        #: the node's own number of the epoch that belongs to the current epoch of the group
        self.wanted: int | None = None
        #: the epoch that the node was ordered to start, until it reports that epoch
        self.ordered: int | None = None
        #: what the node was told last, in this epoch (`NotifyHeldUp`)
        self.knows_held_up = False
        #: why the node is absent
        self.reason = "it has not joined"

    @property
    def is_held_up(self) -> bool:
        return self.state is not None and any(each.symptom is Symptom.HELD_UP for each in self.state.suspicions)


class Nodes:
    """What the first node knows of the others. The caller carries out the effects in their order."""

    def __init__(self, ranks: Collection[int]) -> None:
        """``ranks``: numbers of the other nodes."""
        self._nodes = {rank: _Node() for rank in sorted(ranks)}

    def missing(self) -> list[str]:
        """Why the group cannot start now, node by node; empty if it can."""
        return [f"node {rank}: {why}" for rank, node in self._nodes.items() if (why := _not_free(node))]

    @property
    def ready(self) -> bool:
        return all(
            node.state is not None and node.state.epoch == node.wanted and node.state.phase == "ready"
            for node in self._nodes.values()
        )

    @property
    def busy(self) -> bool:
        """Whether a rank of another node is in a long step, for which the ranks here may wait."""
        return any(node.state is not None and node.state.busy for node in self._nodes.values())

    @property
    def suspicions(self) -> list[Suspicion]:
        """What may be wrong with ranks of other nodes, but is not proven."""
        return [
            Suspicion(f"node {rank} ({node.host}): {each.text}", each.symptom)
            for rank, node in self._nodes.items()
            if node.state is not None
            for each in node.state.suspicions
        ]

    def held_up(self, here: bool) -> list[Effect]:
        """Tell each node whether ranks of others are held up. ``here``: whether one of the first node is."""
        effects: list[Effect] = []
        for node in self._nodes.values():
            if node.session is None or node.state is None or node.state.epoch != node.wanted:
                continue
            held_up = here or any(other.is_held_up for other in self._nodes.values() if other is not node)
            if node.state.phase == "ready" and held_up is not node.knows_held_up:
                node.knows_held_up = held_up
                effects.append(NotifyHeldUp(node.session, node.state.epoch, held_up))
        return effects

    def state(self, rank: int) -> GroupState | None:
        return self._nodes[rank].state

    def begin(self, start: MeetingMessage) -> list[Effect]:
        """Start the next epoch of the group. Call this only when no node is `missing`."""
        assert not self.missing()
        effects: list[Effect] = []
        for node in self._nodes.values():
            assert node.state is not None and node.session is not None
            node.wanted = node.ordered = node.state.epoch + 1
            node.knows_held_up = False
            effects.append(Order(node.session, node.state.epoch, start))
        return effects

    def end(self, cause: str) -> list[Effect]:
        """The epoch of the group is over. A node that has not started it yet is told as soon as it has."""
        effects: list[Effect] = []
        for node in self._nodes.values():
            node.wanted = None
            effects += _unwanted(node, cause)
        return effects

    def on_joined(self, rank: int, session: str, host: str, state: GroupState) -> list[Effect]:
        node = self._nodes[rank]
        node.session, node.host, node.state = session, host, state
        # Whatever this node runs was not ordered in this session.
        node.wanted = node.ordered = None
        return _unwanted(node, "it belongs to an earlier session")

    def on_state(self, rank: int, state: GroupState) -> list[Effect]:
        node = self._nodes[rank]
        node.state = state
        if node.ordered is not None and state.epoch >= node.ordered:
            node.ordered = None
        if node.wanted is None:
            return _unwanted(node, "the group has ended this epoch")
        if state.epoch < node.wanted or (state.epoch == node.wanted and state.phase in RUNNING):
            return []
        node.wanted = None
        cause = state.cause if state.phase not in RUNNING else f"it advanced to epoch {state.epoch} by itself"
        left = state.phase == "stopped"
        kind: LossKind = "left" if left else state.kind or "exit"
        lost = _lost(rank, node, cause, kind, passing=left)
        if state.failure is not None:
            lost = replace(lost, facts=state.failure, names_culprit=state.failure.diagnosis is not None)
        if left and node.session is not None:
            # The node waits for this order before it kills its ranks, so no other rank sees them exit before the cause
            # is known.
            return [lost, Kill(node.session, state.epoch, cause)]
        return [lost, *_unwanted(node, cause)]

    def on_left(self, rank: int, reason: str, kind: LossKind) -> list[Effect]:
        """The session of a node has ended."""
        node = self._nodes[rank]
        wanted = node.wanted
        node.session = node.state = node.wanted = node.ordered = None
        node.reason = reason
        if wanted is None:
            return []
        return [_lost(rank, node, reason, kind, passing=True)]


def _lost(rank: int, node: _Node, cause: str, kind: LossKind, *, passing: bool) -> EpochEnd:
    return EpochEnd(f"node {rank} ({node.host}): {cause}", by_itself=False, kind=kind, passing=passing)


def _not_free(node: _Node) -> str:
    if node.state is None:
        return node.reason
    if node.ordered is not None:
        return "it has not started the epoch that it was told to start"
    return f"its epoch {node.state.epoch} has not ended" if node.state.phase in RUNNING else ""


def _unwanted(node: _Node, cause: str) -> list[Effect]:
    if node.session is None or node.state is None or node.state.phase not in RUNNING:
        return []
    return [Kill(node.session, node.state.epoch, cause)]


class Follower:
    """A node other than the first. Holds the order that this node still has to carry out."""

    def __init__(self) -> None:
        self.order: MeetingMessage | None = None

    def on_order(self, after: int, order: MeetingMessage, *, epoch: int, running: bool) -> bool:
        """Accept an order, given this node's last ``epoch``. Returns False if it is meant for another state of the
        node.
        """
        if after != epoch or running or self.order is not None:
            return False
        self.order = order
        return True

    def on_over(self) -> None:
        """The session with the first node has ended, so its orders no longer count."""
        self.order = None

    def take(self) -> MeetingMessage:
        assert self.order is not None
        order, self.order = self.order, None
        return order
