"""What a frontend does that is not the first one of its launch: it uses the worker groups as the first one does."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from sglang.srt.managers.io_struct import PauseGenerationReqInput
from sglang.srt.managers.tokenizer_manager import TokenizerManager

from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weights_name import AT_START, CHANGING, WeightsName
from sglang_kevlar.streams.shared_port.calls import is_listening
from sglang_kevlar.weights.rolling_plan import InUse, Progress
from sglang_kevlar.weights.rolling_state import RollingState

if TYPE_CHECKING:
    from sglang_kevlar.server.failover import SglangFailover
    from sglang_kevlar.weights.admin import WeightsAdmin

#: seconds between two looks whether the first frontend has brought a group up to date
LOOK = 0.02


class Follower(RollingState):
    """Takes over what the first frontend has changed, which is in the run directory (`weights.update_log`)."""

    def __init__(self, failover: SglangFailover, weights: WeightsAdmin, first: str) -> None:
        """``first``: where the first frontend answers calls."""
        super().__init__(failover, weights.name_weights)
        self._weights = weights
        self._manager = weights.manager
        self._changes = weights.changes
        self._first = first
        #: how far weights are that go from group to group now
        self._progress: Progress | None = None

    async def catch_up(self, progress: Progress | None = None, paused: bool | None = None) -> InUse:
        """Take over all changes. Returns what this frontend still needs of the old weights.

        ``progress``: of an update that goes from group to group now. ``paused``: whether generation is paused; None: as
        before.
        """
        self._changes.read_again()
        if progress is None:
            await self._weights.take_over_changes()
            begins_with, other = self._changes.content, None
        else:
            self.old, self._versions = progress.old, progress.versions
            begins_with, other = (progress.new, progress.old) if progress.switched else (progress.old, None)
        self._progress, self.under_way = progress, progress is not None
        journal = self._requests.journal
        if changed := (begins_with, other) != (journal.weights, journal.other_weights):
            self._begin_with(begins_with, other)
        if self._use_groups() or changed:
            self._failover.route()
        if paused is not None and paused != self._manager.is_pause:
            async with self._manager.is_pause_cond:
                self._manager.is_pause = paused
                self._manager.is_pause_cond.notify_all()
        return InUse(self._old_requests_here(), set(self._requests.running()))

    def _use_groups(self) -> bool:
        """Use groups as the first frontend does. Returns whether that changes which requests they get."""
        changed = False
        for channel in self._fit():
            known = self._as_first_has(channel)
            if known is None:
                # The first frontend ends a group that did not follow a change, or brings it up to date.
                self._failover.check_again(channel)
            elif known != (channel.lifecycle.weights, channel.lifecycle.taken):
                channel.lifecycle.taken, changed = known[1], True
                self._connected.set_weights([channel], known[0])
        return changed

    def _as_first_has(self, channel: Channel) -> tuple[WeightsName, bool] | None:
        """The name of a group's weights, and whether the group is being emptied. None: the first frontend does not use
        the group."""
        if self._progress is not None:
            epoch, weights, taken = self._progress.groups.get(channel.group, (None, CHANGING, False))
            return (weights, taken) if epoch == channel.epoch else None
        changes = self._changes
        if changes.has_all(channel.group, channel.epoch):
            return changes.content, False
        # Without changes groups are as the command line says, and need no frontend that brings them up to date.
        as_started = channel.lifecycle.weights in (CHANGING, AT_START) and changes.are_none
        as_started = as_started and (channel.lifecycle.is_up_to_date or not is_listening(self._first))
        return (changes.content, False) if as_started else None

    async def prepare(self, channel: Channel) -> None:
        """Wait until the first frontend uses a group that starts."""
        while not channel.closed:
            with contextlib.suppress(OSError):  # clients may have taken all descriptors of this process
                self._changes.read_again()
                if (known := self._as_first_has(channel)) is not None:
                    channel.lifecycle.weights, channel.lifecycle.taken = known
                    return
            await asyncio.sleep(LOOK)

    # ---- requests that the first frontend waits for --------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def hold(self, abort: bool) -> AsyncIterator[None]:
        """Hold new requests, when the running ones have ended, until the weights of all groups have changed."""
        manager = self._manager
        if abort:
            manager.abort_request(abort_all=True)
        async with contextlib.nullcontext() if manager.is_pause else manager.model_update_lock.writer_lock:
            try:
                yield
            finally:
                await self.catch_up()

    async def abort_all(self, pause: PauseGenerationReqInput) -> None:
        """Begin a pause that ends all requests. Upstream's method sends the groups nothing else for that."""
        await TokenizerManager.pause_generation(self._manager, pause)

    async def forget_adapter(self, lora_id: str) -> None:
        """Use an adapter no more, and wait until no request needs it."""
        registry = self._manager.lora_registry
        for name, adapter in registry.get_all_adapters().items():
            if adapter.lora_id == lora_id:
                await registry.unregister(name)
        await registry.wait_for_unload(lora_id)
