"""The worker group on this host. The gateway talks to it as a frontend talks to a local group."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable
from typing import Any

import msgspec
import zmq
from sglang.srt.managers.io_struct import AbortReq, BatchEmbeddingOutput, BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.cluster.protocol import GroupState
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.group_messages import GroupPhase, LossKind
from sglang_kevlar.core.group_source import ChannelFullError
from sglang_kevlar.core.membership import Event, GroupLost, GroupReady, HangReported
from sglang_kevlar.kv.replication.status import ShadowReader
from sglang_kevlar.runtime.monitor.channels import GroupChannel
from sglang_kevlar.runtime.monitor.local_groups import LocalGroups
from sglang_kevlar.worker.messages import QueueReportOutput

logger = logging.getLogger(__name__)

#: number of the group: a launch with a gateway has only this one
GROUP = 0
#: These follow only from forward passes, also in a long prefill. A paused scheduler still replies to control requests.
_PROGRESS = (BatchStrOutput, BatchTokenIDOutput, BatchEmbeddingOutput, QueueReportOutput)


class LocalGroup:
    """Calls ``on_message`` with each message of the group and its epoch, and ``on_change`` when the group's state
    changes.

    The order of these calls shows which messages came before a change, and which after it.
    """

    def __init__(
        self, plan: LaunchPlan, paths: Paths, on_message: Callable[[int, Any], None], on_change: Callable[[], None]
    ) -> None:
        assert plan.join is not None
        self._plan = plan
        self._on_message = on_message
        self._on_change = on_change
        self._monitor = LocalGroups(plan, paths, self._on_event)
        self._shadows = ShadowReader(plan, paths)
        #: the event of the last epoch that became ready, and the channel to that epoch while it is ready
        self._ready: GroupReady | None = None
        self._channel: GroupChannel | None = None
        #: of the last epoch that was lost
        self._kind: LossKind | None = None
        self._facts = FailureFacts()
        self._receiving: asyncio.Task[None] | None = None
        #: how many messages of `_PROGRESS` have come
        self.progress = 0

    def start(self) -> None:
        self._monitor.start()

    def check(self) -> None:
        """Re-raise the exception of the receiving task, if it has failed. The gateway then exits."""
        task = self._receiving
        if task is not None and task.done() and not task.cancelled():  # a closed channel cancels it
            task.result()

    def close(self) -> None:
        if self._receiving is not None:
            self._receiving.cancel()
        if self._channel is not None:
            self._channel.close()
        self._monitor.close()

    @property
    def serving_epoch(self) -> int | None:
        """The epoch that takes requests now; None if none does."""
        return self._channel.epoch if self._channel is not None and self._channel.lifecycle.has_joined else None

    @property
    def kv_source(self) -> str:
        """The address at which SGLang's KV transfer serves this group's KV; empty if the group sends none."""
        return "" if self._ready is None else self._ready.init_info.kv_source or ""

    def state(self) -> GroupState:
        known = self._monitor.table.groups[GROUP]
        lifecycle = known.lifecycle
        ready = self._ready if self.serving_epoch == lifecycle.epoch else None
        phase: GroupPhase = "ready" if ready else "down" if lifecycle.is_over else "starting"
        load = self._channel.load() if ready and self._channel is not None else None
        join = self._plan.join
        assert join is not None
        now = clock.monotonic()
        return GroupState(
            epoch=lifecycle.epoch,
            phase=phase,
            init_info=ready.sent_init_info if ready else None,
            cause="" if ready else lifecycle.cause,
            kind=self._kind if phase == "down" else None,
            failure=self._facts if phase == "down" else None,
            hang_report=known.hang_report,
            recovery=ready.recovery if ready else None,
            worn_s=math.ceil(lifecycle.worn_s(now)) if ready else 0,
            quiet_s=lifecycle.watch.quiet.reported_s(now) if ready else 0,
            suspicions=list(lifecycle.suspicions),
            pids={"launcher": os.getppid(), "gateway": os.getpid(), **self._monitor.pids(GROUP)},
            role="standby" if join.standby else "active",
            loads=[] if load is None else [msgspec.to_builtins(load)],
            shadow=self._shadows.read(GROUP, lifecycle.epoch),
            shadow_endpoints=ready.shadow_endpoints if ready else [],
        )

    def send(self, message: Any) -> None:
        """Send a message to the group. If the group does not read its input, its epoch is killed."""
        if (channel := self._channel) is not None:
            try:
                channel.send(message)
            except ChannelFullError as full:
                self.kill(channel.epoch, str(full))

    def flush(self) -> None:
        """Pass on all messages that have arrived already."""
        if (channel := self._channel) is not None and channel.lifecycle.has_joined:
            for message in channel.take_all():
                self._on_message(channel.epoch, message)

    def kill(self, epoch: int, cause: str, planned: bool = False) -> None:
        self._monitor.kill(GROUP, epoch, cause, planned)

    def _on_event(self, event: Event) -> None:
        if isinstance(event, GroupReady):
            assert self._channel is None, "the group is attached twice"
            try:
                self._channel = self._monitor.open(event)
            except (OSError, zmq.ZMQError) as error:  # out of file descriptors
                self.kill(event.epoch, f"the gateway cannot open a connection to it: {error}")
                return
            self._ready = event
            self._receiving = asyncio.get_running_loop().create_task(self._attach(self._channel))
        elif isinstance(event, GroupLost):
            self.flush()
            self._kind = event.kind
            self._facts = event.facts
            if self._channel is not None:
                self._channel.close()
                self._channel = None
            logger.warning("the group (epoch %d) is lost: %s", event.epoch, event.cause)
            self._on_change()
        elif isinstance(event, HangReported):
            self._on_change()

    async def _attach(self, channel: GroupChannel) -> None:
        if not await channel.connected():
            self.kill(channel.epoch, "did not connect to the gateway after it became ready")
            return
        if channel.closed:
            return
        # Requests from an earlier gateway may still run. Its sessions ended with it, so no client waits for them.
        channel.send(AbortReq(abort_all=True))
        channel.lifecycle.join()
        logger.info("the group (epoch %d) is ready", channel.epoch)
        self._on_change()
        while not channel.closed:
            await channel.arrival()
            if not channel.closed:
                self.progress += isinstance(message := channel.take(), _PROGRESS)
                self._on_message(channel.epoch, message)
            # Receiving does not suspend while messages are queued, so yield to the other tasks.
            await asyncio.sleep(0)
