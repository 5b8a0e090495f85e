"""Every frontend but the first is a follower: it mirrors the first frontend's view of the worker groups and weights."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from sglang.srt.managers.io_struct import PauseGenerationReqInput
from sglang.srt.managers.tokenizer_manager import TokenizerManager

from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weights_name import AT_START, CHANGING, WeightsName, may_be_same
from sglang_kevlar.streams.shared_port.calls import is_listening
from sglang_kevlar.weights.rolling_plan import InUse, Progress
from sglang_kevlar.weights.rolling_state import RollingState
from sglang_kevlar.weights.spanned_updates import span_update

if TYPE_CHECKING:
    from sglang_kevlar.server.failover import SglangFailover
    from sglang_kevlar.weights.admin import WeightsAdmin

#: between checks whether the first frontend has brought a group up to date
POLL_INTERVAL_S = 0.02


class Follower(RollingState):
    """Applies the changes that the first frontend has logged in the run directory (`weights.update_log`)."""

    def __init__(self, failover: SglangFailover, weights: WeightsAdmin, first: str) -> None:
        """``failover`` and ``weights`` are this frontend's own. ``first``: the first frontend's socket for calls."""
        super().__init__(failover, weights.name_weights)
        self._weights = weights
        self._manager = weights.manager
        self._changes = weights.changes
        self._first = first
        #: the state of the first frontend's rolling update; None while no update is under way
        self._progress: Progress | None = None

    async def catch_up(self, progress: Progress | None = None, paused: bool | None = None) -> InUse:
        """Apply all logged changes. Returns the old weights and the groups that this frontend still uses.

        ``progress``: the state of the rolling update, if one is under way. ``paused``: whether generation is paused;
        None leaves it unchanged.
        """
        self._changes.reload_from_disk()
        if progress is None:
            await self._weights.take_over_changes()
            begins_with, other = self._changes.content, None
            if self._changes.paused:
                span_update(self._requests, begins_with, self._changes.is_paused_in_place)
        else:
            self.old, self._versions = progress.old, progress.versions
            begins_with, other = (progress.new, progress.old) if progress.switched else (progress.old, None)
        self._progress, self.in_progress = progress, progress is not None
        journal = self._requests.journal
        if changed := (begins_with, other) != (journal.weights, journal.other_weights):
            self._begin_with(begins_with, other)
        if self._sync_groups() or changed:
            self._failover.route()
        if paused is not None and paused != self._manager.is_pause:
            async with self._manager.is_pause_cond:
                self._manager.is_pause = paused
                self._manager.is_pause_cond.notify_all()
        return InUse(self._old_requests_here(), set(journal.by_group()))

    def _sync_groups(self) -> bool:
        """Adopt the first frontend's view of each group. Returns whether that affects routing."""
        changed = False
        for channel in self._fit():
            self._changes.restore_weights_id(channel)
            known = self._state_in_first(channel)
            if known is None:
                # The first frontend either restarts a group that missed a change, or brings it up to date.
                self._failover.resync(channel)
                continue
            if known != (channel.lifecycle.weights, channel.lifecycle.is_updating_weights):
                channel.lifecycle.is_updating_weights, changed = known[1], True
                self._connected.set_weights([channel], known[0])
            self._connected.compare_weights(channel.lifecycle)
        return changed

    def _state_in_first(self, channel: Channel) -> tuple[WeightsName, bool] | None:
        """The name of a group's weights and whether the group is draining, or None if the first frontend does not use
        the group."""
        if self._progress is not None:
            epoch, weights, taken = self._progress.groups.get(channel.group, (None, CHANGING, False))
            return (weights, taken) if epoch == channel.epoch else None
        changes = self._changes
        if changes.is_doubtful(channel):
            return None
        if changes.has_all(channel.group, channel.epoch):
            return changes.content, False
        # Without logged changes, a group has the command line's weights and can serve while the first frontend is down.
        as_started = channel.lifecycle.weights in (CHANGING, AT_START) and changes.is_empty
        as_started = as_started and (channel.lifecycle.is_up_to_date or self._may_join_alone(channel))
        return (changes.content, False) if as_started else None

    def _may_join_alone(self, channel: Channel) -> bool:
        """Not with replaced weights, which the next first frontend would overwrite under this frontend's requests."""
        has_replaced_weights = not may_be_same(channel.lifecycle.identity.fingerprint, self._changes.fingerprint)
        return not has_replaced_weights and not is_listening(self._first)

    async def prepare(self, channel: Channel) -> None:
        """Wait until the first frontend has accepted a starting group."""
        while not channel.closed:
            with contextlib.suppress(OSError):  # client connections may have used up the file descriptors
                self._changes.reload_from_disk()
                if (known := self._state_in_first(channel)) is not None:
                    channel.lifecycle.weights, channel.lifecycle.is_updating_weights = known
                    self._changes.restore_weights_id(channel)
                    return
            await asyncio.sleep(POLL_INTERVAL_S)

    # ---- requests that the first frontend waits for --------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def hold(self, abort: bool) -> AsyncIterator[None]:
        """Wait for running requests to end, and hold new ones until all groups have the new weights."""
        manager = self._manager
        if abort:
            manager.abort_request(abort_all=True)
        async with contextlib.nullcontext() if manager.is_pause else manager.model_update_lock.writer_lock:
            try:
                yield
            finally:
                await self.catch_up()

    async def abort_all(self, pause: PauseGenerationReqInput) -> None:
        """Pause generation and abort all requests. In this mode, SGLang's method sends the groups only aborts."""
        await TokenizerManager.pause_generation(self._manager, pause)

    async def forget_adapter(self, lora_id: str) -> None:
        """Unregister a LoRA adapter, and wait until no request uses it."""
        registry = self._manager.lora_registry
        for name, adapter in registry.get_all_adapters().items():
            if adapter.lora_id == lora_id:
                await registry.unregister(name)
        await registry.wait_for_unload(lora_id)
