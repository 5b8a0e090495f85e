"""What the supervisors of a multi-node group have in common (`cluster.multinode.head` and `follower`)."""

from __future__ import annotations

import logging
import math
import os
from abc import abstractmethod
from collections.abc import Callable, Iterable
from typing import Any

from sglang_kevlar.cluster.multinode.protocol import MeetingMessage
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.causes import Suspicion, Symptom
from sglang_kevlar.core.failure_detection import HEALTHY_POLL_INTERVAL_S, EpochWatch, Loss, is_in_long_phase
from sglang_kevlar.core.group_messages import ProcessRef
from sglang_kevlar.core.heartbeat import Phase
from sglang_kevlar.runtime.monitor.compilers import CompilerWatch
from sglang_kevlar.runtime.monitor.process_watch import ProcessWatch, observe
from sglang_kevlar.runtime.supervisor.commands import engine_commands
from sglang_kevlar.runtime.supervisor.main import Supervisor
from sglang_kevlar.runtime.supervisor.orders import Rendezvous


class LocalWatch:
    """Monitors this host's ranks during one ready epoch. The supervisor itself sees when one of them exits.

    On the first node, the `GroupMonitor` of a frontend or gateway detects the ranks that hang or are stopped.
    """

    def __init__(self, args: KevlarArgs, paths: Paths, group: int, epoch: int, members: Iterable[ProcessRef]) -> None:
        self._args = args
        self._evidence = EpochWatch(args, clock.monotonic())
        self._processes: list[ProcessWatch] = []
        for ref in members:
            try:
                self._processes.append(ProcessWatch(ref, paths.heartbeat(group, epoch, ref.name)))
            except OSError:
                continue  # the process is dead, and its supervisor is about to see that
        self._compilers = CompilerWatch(lambda: [os.getpid()])
        #: when to call `poll` next
        self.next_poll = 0.0
        #: whether a rank here is in a long phase, for which ranks of other nodes may wait
        self.busy = False
        #: when a rank here was last seen in a forward pass
        self.computed_at = -math.inf

    @property
    def held_up(self) -> list[Suspicion]:
        """A suspicion for each rank here that a debugger or a CPU limiter holds up."""
        return self._evidence.held_up

    def poll(self, now: float, held_up_elsewhere: bool = False) -> Loss | None:
        """``held_up_elsewhere``: whether ranks here may wait for one of another node that is held up."""
        self.next_poll = now + HEALTHY_POLL_INTERVAL_S
        # An idle rank waits for the first rank, which runs on another node. That node judges the first rank.
        obs, _ = observe(self._processes, self._args, now, leave_out=Phase.IDLE, compilers=self._compilers)
        self.busy = any(is_in_long_phase(beat, self._args, now) for beat in obs.beats.values())
        if any(beat.phase is Phase.FORWARD for beat in obs.beats.values()):
            self.computed_at = now
        self._evidence.on_report(suspicions_elsewhere=[Symptom.HELD_UP.of("another node")] if held_up_elsewhere else [])
        return self._evidence.observe(obs, now)

    def close(self) -> None:
        for process in self._processes:
            process.close()


class _Handler(logging.Handler):
    def __init__(self, write: Callable[[str], None]) -> None:
        super().__init__(logging.WARNING)
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:
        self._write(self.format(record))


def log_by(write: Callable[[str], None]) -> None:
    """Send this package's log records of level WARNING and above to ``write``, which never blocks."""
    logger = logging.getLogger("sglang_kevlar")
    logger.handlers = [_Handler(write)]
    logger.propagate = False


class NodeSupervisor(Supervisor):
    """Watches the ranks of its host while their epoch is ready."""

    def __init__(self, paths: Paths, plan: LaunchPlan, group: int, **options: Any) -> None:
        """``options``: the keyword arguments of `Supervisor`. Raises ClusterKeyError, ValueError, or zmq.ZMQError."""
        #: None while no epoch is ready
        self._local: LocalWatch | None = None
        super().__init__(paths, plan, group, engine_commands(paths, plan, group), self._rendezvous, **options)
        log_by(self.log)
        self.phase = "down"

    @abstractmethod
    def _meeting(self) -> MeetingMessage:
        """The rendezvous address of the next epoch."""

    def _rendezvous(self) -> Rendezvous:
        meeting = self._meeting()
        return Rendezvous(meeting.port, meeting.host, meeting.notes)

    def _disconnect(self) -> None:
        self._end_local_watch()
        super()._disconnect()

    def _end_local_watch(self) -> None:
        if self._local is not None:
            self._local.close()
            self._local = None

    def _poll_local_ranks(self, held_up_elsewhere: bool = False) -> Loss | None:
        """Check whether the processes of this node are alive and make progress."""
        if self.phase != "ready":
            self._end_local_watch()
            return None
        now = clock.monotonic()
        if self._local is None:
            members = [ProcessRef(m.name, *m.process.identity) for m in self.members.values()]
            self._local = LocalWatch(self._plan.kevlar, self._paths, self._group, self.epoch, members)
        return self._local.poll(now, held_up_elsewhere) if now >= self._local.next_poll else None
