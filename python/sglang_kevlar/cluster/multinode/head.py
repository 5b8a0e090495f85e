"""The supervisor on the first node of a multi-node group.

It decides when an epoch begins and ends, for all nodes together. It starts an epoch when all other nodes have joined
and have ended the previous one. The group is ready when all nodes are. When the epoch ends on one node, or a node is
lost, this supervisor ends the epoch on all nodes.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from sglang_kevlar.cluster.listener import Listener
from sglang_kevlar.cluster.multinode import coordination
from sglang_kevlar.cluster.multinode.node_supervisor import NodeSupervisor
from sglang_kevlar.cluster.multinode.protocol import HeldUpElsewhereMessage, MeetingMessage, SnapshotsMessage, encode
from sglang_kevlar.cluster.protocol import GroupState, StateMessage
from sglang_kevlar.cluster.sessions.frontend_session import Sessions
from sglang_kevlar.cluster.sessions.link import TICK_INTERVAL_S, Ended, Event, Joined
from sglang_kevlar.config import keys
from sglang_kevlar.config.addresses import bracketed, split_address
from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import Site
from sglang_kevlar.core.group_messages import GroupReportMessage, LossKind
from sglang_kevlar.runtime.supervisor.commands import meeting_port
from sglang_kevlar.runtime.supervisor.controller import EpochEnd
from sglang_kevlar.runtime.supervisor.hang_reports import SnapshotRound

#: the time between two log lines that name the missing nodes
_LOG_INTERVAL_S = 30.0
#: When this supervisor exits, it tells the other nodes to reconnect after this delay.
_RECONNECT_DELAY_S = 0.5


class Head(NodeSupervisor):
    """Gives orders to the supervisors of the other nodes (`cluster.multinode.follower`)."""

    def __init__(self, paths: Paths, plan: LaunchPlan, group: int, **options: Any) -> None:
        """``options``: the keyword arguments of `Supervisor`. Raises ClusterKeyError, ValueError, or zmq.ZMQError."""
        assert plan.node is not None
        self._nodes = coordination.Nodes(range(1, plan.node.count))
        #: The number of each node that has joined, by its session.
        self._ranks: dict[str, int] = {}
        self._lost: EpochEnd | None = None
        self._waiting = ""
        self._logged_at = 0.0
        #: of the last `SnapshotsMessage`
        self._snapshots_number = 0
        super().__init__(paths, plan, group, **options)

    # -- the other nodes

    def _connect(self) -> None:
        super()._connect()
        plan = self._plan
        assert plan.node is not None and plan.node_configuration is not None
        sessions = Sessions(f"head-{secrets.token_hex(8)}", plan.node_configuration, plan.kevlar.lease, takes="node")
        self._listener = Listener(plan.node.head, keys.load(plan.kevlar.cluster_key_file), sessions, self._on_event)
        here = split_address(self._listener.address)[0]
        if keys.is_loopback(here) and not keys.is_loopback(split_address(plan.node.head)[0]):
            raise ValueError(
                f"it is {here} on this host, which no other host can reach; give an address that others reach"
            )
        for each in self._listener.sockets:
            self._watch(each, lambda: None)  # this only wakes the loop, which then calls `_poll_other_nodes`

    def _disconnect(self) -> None:
        self._listener.close("the first node ends", _RECONNECT_DELAY_S)
        super()._disconnect()

    def _poll_other_nodes(self) -> None:
        self._listener.step()
        lost, self._lost = self._lost, None
        if lost is not None and self.members and not self.has_ended:
            self.end_epoch(lost)
        self._ready_if_all()
        self._poll_local_ranks()  # the frontend decides whether the epoch is lost
        self._act(self._nodes.held_up(self._local is not None and bool(self._local.held_up)))
        self._waiting = "" if self.members or self._stop_deadline is not None else "; ".join(self._nodes.missing())
        now = clock.monotonic()
        if self._waiting and now - self._logged_at >= _LOG_INTERVAL_S:
            self._logged_at = now
            self.log(f"waiting for other nodes ({self._waiting})")

    def _on_event(self, event: Event) -> None:
        if isinstance(event, Joined):
            rank = self._rank_of(event.identity.name)
            if rank is None:
                self._listener.end(event.session, f"{event.identity.name} is no node of this group")
                return
            self._ranks[event.session] = rank
            self.log(f"node {rank} ({event.identity.host}) has joined")
            self._act(self._nodes.on_joined(rank, event.session, event.identity.host, event.state))
        elif isinstance(event, StateMessage) and (rank := self._ranks.get(event.session)) is not None:
            self._keep_counters(rank, event.state)
            self._act(self._nodes.on_state(rank, event.state))
            self._read_hang_state(rank, event)
        elif isinstance(event, Ended) and (rank := self._ranks.pop(event.session, None)) is not None:
            kind: LossKind = "left" if event.kind == "left" else "network"
            self.log(f"node {rank} is gone: {event.reason}")
            self._act(self._nodes.on_left(rank, event.reason, kind))

    def _rank_of(self, name: str) -> int | None:
        assert self._plan.node is not None
        return next((rank for rank in range(1, self._plan.node.count) if name == f"node{rank}"), None)

    def _act(self, effects: Sequence[coordination.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, coordination.Order):
                self._listener.requests(effect.session, effect.after, encode(effect.start))
            elif isinstance(effect, coordination.Kill):
                self._listener.kill(effect.session, effect.epoch, effect.cause)
            elif isinstance(effect, coordination.NotifyHeldUp):
                self._listener.requests(
                    effect.session, effect.epoch, encode(HeldUpElsewhereMessage(now=effect.held_up))
                )
            else:
                self._lost = self._lost or effect

    # -- an epoch

    def _start_at(self) -> float:
        return float("inf") if self._nodes.missing() else super()._start_at()

    def _timeout_ms(self) -> int:
        return min(super()._timeout_ms(), int(TICK_INTERVAL_S * 1000))

    def _meeting(self) -> MeetingMessage:
        """Order all other nodes to start the epoch too, with the rendezvous address."""
        assert self._plan.node is not None
        host, port = split_address(self._plan.node.head)[0], meeting_port(self._plan, self._group)
        self._lost = None
        meeting = MeetingMessage(host=bracketed(host), port=port, notes=self._choose_start(port))
        self._act(self._nodes.begin(meeting))
        return meeting

    def _all_ready(self) -> bool:
        return self._nodes.ready and super()._all_ready()

    def end_epoch(self, end: EpochEnd) -> None:
        super().end_epoch(end)
        self._act(self._nodes.end(end.cause))

    def _stop(self) -> None:
        super()._stop()
        self._act(self._nodes.end("the group shuts down"))

    # -- hang reports

    def _begin_snapshots(self, doomed: Site | None) -> SnapshotRound:
        snapshots = super()._begin_snapshots(doomed)
        self._snapshots_number += 1
        order = encode(SnapshotsMessage(number=self._snapshots_number, doomed=doomed))
        for session, rank in list(self._ranks.items()):  # a send may end a session
            if (state := self._nodes.state(rank)) is not None:
                snapshots.of_other_nodes[rank] = None
                self._listener.requests(session, state.epoch, order)
        return snapshots

    def _read_hang_state(self, rank: int, event: StateMessage) -> None:
        hang = event.state.hang_state
        if hang is None or self.phase != "ready":
            return
        snapshots = self._hang_reports.round
        if snapshots is not None and hang.number == self._snapshots_number:
            snapshots.of_other_nodes[rank] = hang.snapshots
        if hang.has_verdict:
            let_end = partial(self._listener.kill, event.session, event.state.epoch, "the hang report is taken")
            self._hang_reports.on_verdict(self.epoch, "rank", let_end)

    # -- reports

    def _send_report(self, report: GroupReportMessage) -> None:
        cause = report.cause
        if self._waiting and report.phase == "down":
            cause = f"{cause}; {self._waiting}" if cause else self._waiting
        there = {"busy_elsewhere": self._nodes.busy, "suspicions_elsewhere": self._nodes.suspicions}
        super()._send_report(msgspec.structs.replace(report, cause=cause, **there))

    def _shadow_endpoints(self) -> list[str]:
        node = self._plan.node
        assert node is not None
        share = len(self._plan.ranks)
        endpoints = [super()._shadow_endpoints()]
        endpoints += [state.shadow_endpoints if (state := self._nodes.state(r)) else [] for r in range(1, node.count)]
        return [each for part in endpoints for each in (part or [""] * share)] if any(endpoints) else []

    def _keep_counters(self, node: int, state: GroupState) -> None:
        """Write another node's shadow counters to files on this host, where the gateway reads them."""
        if self.phase != "ready":
            return
        first = node * len(self._plan.ranks)
        for rank, counters in zip(state.shadow_ranks, state.shadow, strict=False):
            if first <= rank < first + len(self._plan.ranks):
                path = self._paths.shadow_counters(self._group, self.epoch, rank)
                with contextlib.suppress(OSError):  # disk full: the group serves without these counters
                    write_atomically(path, msgspec.json.encode(counters))
