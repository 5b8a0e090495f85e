"""The supervisor on every node of a multi-node group but the first.

It has a session with the supervisor of the first node (`cluster.multinode.head`), which orders it to start and end
epochs. Without that session, it runs nothing.
"""

from __future__ import annotations

import secrets
from typing import Any

import zmq
from msgspec.structs import replace

from sglang_kevlar.cluster.dialler import Dialler
from sglang_kevlar.cluster.multinode import coordination
from sglang_kevlar.cluster.multinode.node_supervisor import NodeSupervisor
from sglang_kevlar.cluster.multinode.protocol import HeldUpElsewhereMessage, MeetingMessage, SnapshotsMessage, decode
from sglang_kevlar.cluster.protocol import GroupState, HangState, Identity, KillMessage, RequestsMessage, WelcomeMessage
from sglang_kevlar.cluster.sessions.group_session import GroupSession
from sglang_kevlar.cluster.sessions.link import TICK_INTERVAL_S, Ended, Event, NotJoined
from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import EXIT_CONFIG, LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.causes import Suspicion, Symptom
from sglang_kevlar.core.group_messages import GroupReportMessage
from sglang_kevlar.kv.replication.status import ShadowReader
from sglang_kevlar.runtime.monitor.heartbeat import loop_heartbeat
from sglang_kevlar.runtime.processes.shutdown import Stage
from sglang_kevlar.runtime.supervisor import group_files
from sglang_kevlar.runtime.supervisor.controller import EpochEnd
from sglang_kevlar.runtime.supervisor.hang_reports import REPORT_TIMEOUT_S, SnapshotRound

#: A drain is over when the ranks have run no forward pass for this long.
DRAINED_AFTER_S = 2.0


class Follower(NodeSupervisor):
    """Follows the orders of the first node, and reports to it."""

    def __init__(self, paths: Paths, plan: LaunchPlan, group: int, **options: Any) -> None:
        """``options``: the keyword arguments of `Supervisor`. Raises ClusterKeyError or ValueError."""
        self._orders = coordination.Follower()
        #: No frontend sees this process, so its launcher monitors it.
        self._heartbeat = loop_heartbeat(paths)
        self._shadows = ShadowReader(plan, paths)
        #: whether a rank of another node is held up, for which the ranks here may wait
        self._held_up_elsewhere = False
        #: whether this node exits once the group has no requests
        self._is_draining = False
        #: the sockets to the first node that the loop polls
        self._dialled: list[zmq.Socket[bytes]] = []
        #: the newest state of this node, while it is not yet sent to the first node
        self._unsent: GroupState | None = None
        #: the first node's order for snapshots, and the round that takes them
        self._snapshots: tuple[SnapshotsMessage, SnapshotRound] | None = None
        #: how the epoch ends, while its hung ranks are kept for the first node's hang report
        self._hang: EpochEnd | None = None
        super().__init__(paths, plan, group, **options)
        # Only the first node decides whether a failed start ends the group.
        self._exit_on_failed_start = False

    # -- the first node

    def _connect(self) -> None:
        plan, node = self._plan, self._plan.node
        assert node is not None and plan.join is not None and plan.node_configuration is not None
        identity = Identity(kind="node", name=f"node{node.rank}", host=plan.join.host, instance=secrets.token_hex(8))
        state = GroupState(epoch=group_files.read_epoch(self._paths, self._group), phase="down")
        end = GroupSession(identity, plan.node_configuration, state, clock.monotonic())
        key = keys.load(plan.kevlar.cluster_key_file)
        self._dialler = Dialler(node.head, key, end, self._on_event, whom="first node")

    def _disconnect(self) -> None:
        self._end_local_watch()
        self._dialler.close("this node shuts down")

    def _poll_other_nodes(self) -> None:
        self._heartbeat.listen()
        self._check_ranks()
        self._send_snapshots()
        self._send_state()
        self._dialler.step()
        self._watch_connection()

    def _watch_connection(self) -> None:
        """Poll the sockets of the current connection. Each connection attempt creates new ones, and a send may close
        them.
        """
        current = self._dialler.sockets
        for each in [each for each in self._dialled if each not in current]:
            self._unwatch(each)
        for each in [each for each in current if each not in self._dialled]:
            self._watch(each, lambda: None)
        self._dialled = current

    def _send_state(self) -> None:
        """Send the state of this node, if it has changed."""
        state, self._unsent = self._unsent, None
        if state is not None:
            self._dialler.change_state(state)
            self._watch_connection()

    def _on_event(self, event: Event) -> None:
        if isinstance(event, WelcomeMessage):
            self.log("joined the first node")
        elif isinstance(event, RequestsMessage):
            self._on_order(event)
        elif isinstance(event, KillMessage):
            if event.epoch == self.epoch:
                self._end_by_order(event.cause)
        elif isinstance(event, Ended):
            self._orders.on_over()
            self._end_by_order(f"the session with the first node ended: {event.reason}")
        elif isinstance(event, NotJoined) and event.retry_s is None:
            self._exit_status = EXIT_CONFIG
            if self._status is not None:
                self._status.send({"status": "failed", "cause": f"refused by the first node: {event.reason}"})

    def _on_order(self, event: RequestsMessage) -> None:
        try:
            order = decode(event.payload)
        except ValueError as problem:
            self._dialler.reject(f"an order that cannot be read: {problem}")
            return
        if isinstance(order, HeldUpElsewhereMessage):
            self._held_up_elsewhere = order.now
            return
        if isinstance(order, SnapshotsMessage):
            if event.epoch == self.epoch and self.phase == "ready":
                self._snapshots = order, self._begin_snapshots(order.doomed)
            return
        if not self._orders.on_order(event.epoch, order, epoch=self.epoch, running=self.phase in coordination.RUNNING):
            self._dialler.reject(f"an order to start after epoch {event.epoch}, in epoch {self.epoch} ({self.phase})")

    def _end_by_order(self, cause: str) -> None:
        if self.phase == "stopped":
            for member in self.members.values():
                member.process.kill()
        elif self.members and not self.has_ended:
            # If the cause is elsewhere, replacing this node would not help.
            self.end_epoch(self._hang or EpochEnd(cause, by_itself=False, passing=True))

    # -- an epoch

    def _start_at(self) -> float:
        """Start as soon as there is an order. The first node has already waited for the backoff."""
        return 0.0 if self._orders.order is not None and super()._start_at() < float("inf") else float("inf")

    def _timeout_ms(self) -> int:
        return 0 if self._unsent is not None else min(super()._timeout_ms(), int(TICK_INTERVAL_S * 1000))

    def _meeting(self) -> MeetingMessage:
        self._held_up_elsewhere = False
        return self._orders.take()

    def _check_ranks(self) -> None:
        """End an epoch that is lost here, and tell the first node what its ranks may have to wait for."""
        before = self._local_status()
        if (loss := self._poll_local_ranks(self._held_up_elsewhere)) is not None:
            self._on_loss(EpochEnd(loss.cause, by_itself=False, kind=loss.kind, facts=loss.facts))
        elif self.phase == "ready" and before != self._local_status():
            self.report()

    def _on_loss(self, end: EpochEnd) -> None:
        if end.kind != "hang":
            self.end_epoch(end)
        elif self._hang is None:
            self._hang = end
            self.end_soon("hang", 2 * REPORT_TIMEOUT_S, lambda: end)  # the first node orders it before that
            self.report()

    def end_epoch(self, end: EpochEnd) -> None:
        self._hang = None
        self._snapshots = None
        super().end_epoch(end)

    def _send_snapshots(self) -> None:
        """Sends them in one state only. The session loses none."""
        if self._snapshots is None:
            return
        order, taking = self._snapshots
        if not taking.poll():
            return
        self._snapshots = None
        self.report()
        assert self._unsent is not None and self._plan.join is not None
        named = [replace(each, host=self._plan.join.host) for each in taking.snapshots()]
        hang = HangState(has_verdict=self._hang is not None, number=order.number, snapshots=named)
        self._unsent = replace(self._unsent, hang_state=hang)

    def _local_status(self) -> tuple[bool, list[Suspicion]]:
        """Whether a rank here is in a long step, and the suspicions about this node."""
        if self._local is None or self.phase != "ready":
            return False, []
        exiting = [Symptom.EXITING.of("it")] if self._is_draining else []
        return self._local.busy, self._local.held_up + exiting

    def _serves_drain(self, waited_s: float) -> bool:
        """This host has no gateway that could say when the group's requests have ended or migrated."""
        is_in_use = self._local is not None and clock.monotonic() - self._local.computed_at < DRAINED_AFTER_S
        timeout_s = self._plan.kevlar.drain_timeout
        if not is_in_use or (timeout_s is not None and waited_s >= timeout_s):
            Stage.STOP.begin(self._paths)
            return False
        Stage.DRAIN.begin(self._paths)  # the launcher extends its deadline (`Stage.renewed_at`)
        if not self._is_draining:
            self._is_draining = True
            self.report()
        return True

    def _stop(self) -> None:
        if self.phase not in coordination.RUNNING or self._dialler.end.phase != "joined":
            super()._stop()
            return
        # Tell the first node before any process exits, and wait for its order. Otherwise its own ranks would fail
        # first, because they lose these, and would be taken for the cause.
        self.phase, self._cause, self._kind = "stopped", "this node shuts down", None
        self._pending_failures.clear()
        self.report()

    # -- reports

    def _what_next(self, delay: float) -> str:
        return "the first node says when to start again"

    def _send_report(self, report: GroupReportMessage) -> None:
        ranks = self._shadows.by_rank(self._group, report.epoch) if report.phase == "ready" else {}
        busy, suspicions = self._local_status()
        self._unsent = GroupState(
            epoch=report.epoch,
            phase=report.phase,
            cause=report.cause,
            kind=report.kind,
            failure=self._facts if report.phase == "down" else None,
            pids={member.name: member.pid for member in report.members},
            shadow=list(ranks.values()),
            shadow_ranks=list(ranks),
            shadow_endpoints=report.shadow_endpoints,
            suspicions=suspicions,
            busy=busy,
            hang_state=None if self._hang is None else HangState(has_verdict=True),
        )
        if report.kind is not None:
            # Sent at once, so that the first node knows the cause before its own ranks fail.
            self._send_state()
