"""Keeps all worker groups consistent when control requests update them: weights, adapters, settings, pauses.

Each update goes into the update log. Groups that fail an update that others applied are restarted. A starting group
gets all earlier updates replayed before it serves.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Protocol

from fastapi import HTTPException
from sglang.srt.managers.io_struct import (
    BeginWeightUpdateReqInput,
    DestroyWeightsUpdateGroupReqInput,
    DestroyWeightsUpdateGroupReqOutput,
    FlushCacheReqInput,
    FlushCacheReqOutput,
    InitWeightsUpdateGroupReqInput,
    LoadLoRAAdapterReqInput,
    LoRAUpdateOutput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightFromDiskReqOutput,
    UpdateWeightVersionReqInput,
)

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weights_name import AT_START, CHANGING, PRELOADED, WeightsName
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.control_requests import (
    NO_REPLY_REQUESTS,
    POLL_INTERVAL_S,
    ControlRequests,
    FlushStoredKv,
    spoiled,
)
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.fan_out import ControlCall, GroupEpoch, RefusedCallError
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.weights import adapter_replay
from sglang_kevlar.weights.adapter_replay import ADAPTER_CHANGES, ADAPTER_LOADS
from sglang_kevlar.weights.control_guards import (
    IDLE_TIMEOUT_S,
    PARTS_OF_UPDATE,
    ROLLED_BACK,
    needs_idle_groups,
    wait_until_idle,
)
from sglang_kevlar.weights.kept_changes import KeptChanges
from sglang_kevlar.weights.peer_copy import WeightTransfers
from sglang_kevlar.weights.replaced_weights import ReplacedWeights
from sglang_kevlar.weights.rolling_state import ROLLING
from sglang_kevlar.weights.spanned_updates import span_update
from sglang_kevlar.weights.update_log import REVERSIBLE_UPDATES, UpdateLog, changes_weights
from sglang_kevlar.weights.update_split import UpdateGroups

logger = logging.getLogger(__name__)

#: Far fewer updates fail while one starting group loads one of them.
MAX_ROLLED_BACK_LOADS = 1024


class _WeightsLostError(Exception):
    """No group can serve until it gets the update from disk that waits for one."""


class _RollingUpdate(Protocol):
    """The part of `RollingUpdater` that decides which weights a starting group gets."""

    old: WeightsName

    def starts_with_old(self) -> bool: ...


def _not_among(changes: Iterable[Any], others: Sequence[Any]) -> list[Any]:
    """The ``changes`` that ``others`` lacks. Compares by identity, because two updates may have equal fields."""
    known = set(map(id, others))
    return [change for change in changes if id(change) not in known]


def _failure(reply: Any | None) -> str | None:
    """Why a request with this reply has failed, or None."""
    if reply is None:
        return "no answer"
    return None if messages_api.succeeded(reply) else messages_api.error_message(reply)


class ReplayingControlRequests(ControlRequests):
    def __init__(
        self,
        failover: SglangFailover,
        flush_stored_kv: FlushStoredKv,
        changes: UpdateLog,
        tp_size: int,
        timeout: float,
        metrics: NoMetrics,
        parts: int = 1,
        pp_size: int = 1,
    ) -> None:
        """``changes`` records the requests. ``tp_size``: of each group. See `ControlRequests` for the others."""
        super().__init__(failover, flush_stored_kv, timeout, parts, pp_size)
        self._worker_groups = failover.worker_groups
        self._changes = changes
        changes.channels = failover.groups.channels
        failover.groups.named_weights = changes.named_weights
        self.update_groups = UpdateGroups(tp_size, pp_size, self._worker_groups.ids)
        self._transfers = WeightTransfers(failover.groups, changes, self.weights_change, timeout, metrics)
        self._replaced_weights = ReplacedWeights(changes, self._transfers)
        #: the recent updates that were replayed to each live group when it started
        self._replayed: dict[GroupEpoch, list[Any]] = {}
        #: An update that arrived while no group served. The future gets None when the first new group has applied the
        #: update, or the reason why that group failed.
        self._awaited: tuple[Any, asyncio.Future[str | None]] | None = None
        #: Whether remote groups have the open update. They may reconnect with it after all groups seemed lost.
        self._update_is_remote = False
        #: whether the update that was begun last is rolled back, so that no group may get a part that was on its way
        self._has_lost_update = False
        #: name of the last weights that a starting group could get neither from files nor from a peer
        self._unavailable_weights: WeightsName | None = None
        #: the last updates from disk that were rolled back; a starting group may still be loading one
        self._rolled_back_loads: deque[Any] = deque(maxlen=MAX_ROLLED_BACK_LOADS)
        #: see `UpdateLock.suspended`
        self.suspend_update_lock: Callable[[], contextlib.AbstractAsyncContextManager[None]] = contextlib.nullcontext
        #: the rolling update in progress, or None
        self.rolling: _RollingUpdate | None = None
        #: see `KeptChangesHooks`
        self.kept_changes: Mapping[int, KeptChanges] = {}
        #: what the files of the adapter that is being loaded must be; None if any will do
        self.expected_adapter_digest: str | None = None
        #: called when an open update was rolled back, and with it the weight version that it had set
        self.on_rollback: Callable[[], None] = lambda: None

    @property
    def paused(self) -> bool:
        return self._changes.paused

    def is_idle(self) -> bool:
        changes = self._changes
        return super().is_idle() and self.rolling is None and not changes.update_open and not changes.released

    def why_restart_harms(self) -> str:
        self._changes.check_weight_files()
        if self._changes.not_replayable is not None:
            return "its weights cannot be loaded again from files"
        if len(self.update_groups):
            return "its ranks are in a trainer's process group"
        return super().why_restart_harms()

    def may_have_stale_kv(self) -> bool:
        from_disk = self._changes.weights
        return self._changes.not_replayable is not None or (from_disk is not None and not from_disk.flush_cache)

    async def hold(self, call: ControlCall) -> None:
        others_serve = bool(call.suspected_in and self._up_to_date())
        blocks_requests = others_serve and changes_weights(call.request)
        async with self.suspend_update_lock() if blocks_requests else contextlib.nullcontext():
            await super().hold(call)

    def _why_wait_ends(self, call: ControlCall) -> str | None:
        self._refuse_part_of_lost_update(call.request)
        if not self.weights_are_lost() or call.is_abandoned:
            return super()._why_wait_ends(call)
        if isinstance(call.request, UpdateWeightFromDiskReqInput):
            raise _WeightsLostError
        # Until a start has failed, a group may return with the weights: after a reset, or as a warm standby.
        if self._unavailable_weights == self._changes.content:
            return f"no worker group can restart: {self._changes.not_replayable}"
        return super()._why_wait_ends(call)

    def _refuse_part_of_lost_update(self, request: Any) -> None:
        if self._has_lost_update and isinstance(request, PARTS_OF_UPDATE):
            raise RefusedCallError(type(request).__name__, ROLLED_BACK)

    def may_repeat(self, call: ControlCall, is_cleared: bool) -> bool:
        # No group restarts while an update is open. Without a group, the update is rolled back, and `hold` says so.
        needs_restart = not is_cleared and self._changes.update_open
        return super().may_repeat(call, is_cleared) and not needs_restart

    async def ready(self, name: str, request: Any) -> None:
        """Wait until the request can be sent. Raises HTTPException 400 if the groups would not survive it."""
        await super().ready(name, request)
        if changes_weights(request) and not self._changes.update_open:
            await self._transfers.wait_for_overtaken()
        if isinstance(request, InitWeightsUpdateGroupReqInput):
            await self._wait_for_groups(name, self.update_groups.needed(request))
            for channel in self._up_to_date().values():
                if (layout := channel.lifecycle.reduced_layout) is not None:
                    raise HTTPException(
                        409,
                        f"{name}: worker group {channel.group} has lost a device and runs as {layout}, so the trainer "
                        "would wait for ranks that do not exist; repair the device, or update the weights from disk",
                    )
        if needs_idle_groups(request) and self._up_to_date():
            flush = self._communicators[FlushCacheReqOutput]
            await wait_until_idle(name, request, self._failover, self._changes, flush)

    async def _wait_for_groups(self, name: str, groups: int) -> None:
        """Wait until ``groups`` groups serve. A trainer would wait forever for the ranks of a lost group."""
        deadline = asyncio.get_running_loop().time() + self.timeout
        while (serving := len(self._up_to_date())) < groups:
            if asyncio.get_running_loop().time() > deadline:
                raise HTTPException(503, f"{name}: only {serving} of {groups} worker groups serve")
            await asyncio.sleep(POLL_INTERVAL_S)

    def _record(self, request: Any, channels: Mapping[GroupEpoch, Channel]) -> Mapping[GroupEpoch, Any]:
        """Log an update for groups that start later.

        Raises HTTPException 400 if the groups would hang, 409 during a rolling update, and 507 when the disk is full.
        """
        if self.rolling is not None and self._changes.is_change(request):
            raise HTTPException(409, f"{type(request).__name__}: {ROLLING}")
        self._refuse_part_of_lost_update(request)
        messages = self.update_groups.messages(request, channels.keys())
        if self._changes.is_recent(request):  # the first group has applied it
            # Files may load on one host and not on another, so for them only the group's own reply counts.
            if not isinstance(request, UpdateWeightFromDiskReqInput):
                for channel in channels.values():
                    channel.lifecycle.has_all_updates = True
                self._changes.save_groups()
        elif self._changes.is_change(request):
            if isinstance(request, ADAPTER_CHANGES):
                # A client may have set it (`weights.adapter_replay`).
                request.rid = self.expected_adapter_digest if isinstance(request, ADAPTER_LOADS) else None
            if not isinstance(request, REVERSIBLE_UPDATES):
                for channel in self._groups.channels.values():
                    channel.lifecycle.has_all_updates &= (channel.group, channel.epoch) in channels
        try:
            self._changes.record(request, channels.values())
        except HTTPException:
            self._retract(request, type(request).__name__)
            raise
        self._changes.corpora.record(request)
        return messages

    def _send(
        self, request: Any, channels: Mapping[GroupEpoch, Channel], messages: Mapping[GroupEpoch, Any]
    ) -> set[GroupEpoch]:
        weights = changes_weights(request)
        if isinstance(request, BeginWeightUpdateReqInput):
            self._has_lost_update = False
            self._update_is_remote = any(channel.remote for channel in self._up_to_date().values())
        if weights:
            # Each group gets this mark before the update, so it neither replicates KV nor uses replicas until the
            # update is done. Groups that get the update later have the old weights until then.
            self._groups.set_weights(
                [c for c in self._up_to_date().values() if c.lifecycle.weights != self._changes.content], CHANGING
            )
        if isinstance(request, UpdateWeightFromDiskReqInput):
            for channel in channels.values():
                channel.lifecycle.awaits_weights_id = bool(channel.lifecycle.identity.fingerprint)
        if isinstance(request, UpdateWeightVersionReqInput):
            span_update(self._failover.dispatcher, self._changes.content, keeps_kv=False)
        sent = super()._send(request, channels, messages)
        if weights:
            self._serve_weights(channels.values())
        return sent

    def applied(self, request: Any, member: GroupEpoch) -> None:
        super().applied(request, member)
        if not self._changes.is_recent(request):
            return
        self._changes.confirm(request)
        if isinstance(request, REVERSIBLE_UPDATES):
            self._groups.channels[member[0]].lifecycle.has_all_updates = True
        self._compare_weights()
        self._changes.save_groups()

    def _compare_weights(self) -> None:
        for channel in self._up_to_date().values():
            self._groups.compare_weights(channel.lifecycle)

    def ended(self, request: Any) -> None:
        super().ended(request)
        if isinstance(request, UpdateWeightFromDiskReqInput):
            for channel in self._groups.channels.values():
                channel.lifecycle.awaits_weights_id = False  # also if the group has refused the update
        # The communicator still compares the replies, and may roll the request back, in this loop iteration.
        asyncio.get_running_loop().call_soon(self._settle)

    def finished(self, request: Any, replies: Collection[Any]) -> None:
        super().finished(request, replies)
        if isinstance(request, ADAPTER_LOADS):
            adapter_replay.drop_tensors(request)
            self._changes.save_groups()  # the next frontend needs the adapter's digest

    def _settle(self) -> None:
        if self.rolling is None and self._awaited is None:
            self._changes.settle([one.in_progress for one in self._communicators.values()])

    def answer(self, member: GroupEpoch, reply: Any) -> bool:
        if isinstance(reply, LoRAUpdateOutput) and member not in self._replaying:
            communicator = self._communicators[LoRAUpdateOutput]
            if communicator.awaits(member) and isinstance(communicator.in_progress, ADAPTER_LOADS):
                adapter_replay.compare_digest(communicator.in_progress, reply)
        if isinstance(reply, DestroyWeightsUpdateGroupReqOutput) and member not in self._replaying:
            destroy = self._communicators[DestroyWeightsUpdateGroupReqOutput].in_progress
            if destroy is not None and self.update_groups.has_left(member, destroy):
                reply.success, reply.message = True, f"worker group {member[0]} has left the group in its restart"
        if isinstance(reply, UpdateWeightFromDiskReqOutput) and reply.success:
            self._on_files_loaded(self._groups.channels[member[0]], reply.rid or "")
        return self._transfers.answer(member, reply) or super().answer(member, reply)

    def _on_files_loaded(self, channel: Channel, weights_id: str) -> None:
        channel.lifecycle.awaits_weights_id = False
        self._changes.set_weights_id(channel, weights_id)
        if channel.lifecycle.is_up_to_date:
            self._groups.compare_weights(channel.lifecycle)
            self._groups.notify_hooks()

    def group_lost(self, member: GroupEpoch) -> None:
        super().group_lost(member)
        self._transfers.group_lost(member)
        self._roll_back_lost_update()
        self._replayed.pop(member, None)
        replay = self._replaying.get(member)
        if replay is not None and not replay.done():
            replay.set_exception(ConnectionError("the group was lost"))

    def _roll_back_lost_update(self) -> None:
        if self._up_to_date() or self._update_is_remote or not self._changes.update_open:
            return
        logger.warning("the last worker group with an open weight update was lost: groups start with the old weights")
        self._changes.roll_back_open_update()
        self._has_lost_update = True
        self._serve_weights(())
        self.on_rollback()

    def weights_are_lost(self) -> bool:
        """Whether the last group with the current weights is lost. No group serves until an update from disk."""
        return self._changes.not_replayable is not None and not self._up_to_date()

    async def update_weights_from_disk(self, request: UpdateWeightFromDiskReqInput) -> list[Any]:
        """Update all groups, and return their replies.

        After an update that cannot be replayed, all groups with those weights may be lost, so that none can serve. The
        new weights then replace the lost ones. The first group that starts with them shows whether they can be loaded,
        and its result is returned.
        """
        with contextlib.suppress(_WeightsLostError):
            return list(await self._communicators[UpdateWeightFromDiskReqOutput](request))
        if self._awaited is not None:
            raise HTTPException(409, "update_weights_from_disk: another update is already waiting for a worker group")
        self.check(request, ())
        self._changes.record(request, recipients=())
        self._serve_weights(())
        self._awaited = (request, asyncio.get_running_loop().create_future())
        timeout_s = self._hold_timeout_s + self.timeout
        try:
            async with asyncio.timeout(timeout_s):
                reason = await self._awaited[1]
        except TimeoutError:
            reason = f"no worker group loaded the weights within {timeout_s:g} s"
        finally:
            self._awaited = None
        if reason is not None:
            self._retract(request, "update_weights_from_disk")
        message = reason or "Succeeded to update model weights in the first worker group that started since."
        return [UpdateWeightFromDiskReqOutput(success=reason is None, message=message, num_paused_requests=0)]

    # ---- groups that start ---------------------------------------------------------------------------------------

    async def prepare(self, channel: Channel) -> str | None:
        """Replay all earlier updates to a starting group, including those that arrive meanwhile.

        Returns None, or why the group must not serve (`ResponseSink.prepare_group`).
        """
        for repair in self._changes.take_repairs(channel):
            await self._replay(channel, repair)  # it fails if there is nothing to undo
        if self._changes.is_doubtful(channel):
            self._changes.forget_doubt(channel)
            return "its weights were being changed when the frontend was lost, and are not known"
        self._changes.restore_weights_id(channel)
        # Each frontend numbers the epochs of remote groups itself, so a previous frontend's numbers mean nothing.
        if not channel.remote and self._changes.has_all(channel.group, channel.epoch):
            channel.lifecycle.weights, channel.lifecycle.has_all_updates = self._changes.content, True
            # The group served an earlier frontend. A trainer may have paused or continued before it has connected.
            self._groups.send(channel, self._changes.pause_state)
            return None
        found, kept = channel.lifecycle.weights, self.kept_changes.get(channel.group)
        had: list[Any] = []
        if kept is not None:
            if (reason := await self._review_kept_changes(channel, kept)) is not None:
                return reason
            had = self._loads_of(kept)
        if found in (CHANGING, AT_START):
            return await self._bring_up_to_date(channel, had)
        if found == PRELOADED:
            return await self._bring_up_to_date(channel, had, found=found)
        # The group was reset, or is a promoted warm standby that reuses the weights that an update has left on the GPU.
        is_current = found == self._changes.content
        if self.rolling is not None or not (is_current or kept is not None):
            return "the weights that it has kept are out of date"
        if is_current:
            self._changes.inherit_weights_id(channel)
            self._changes.check_weight_files()
            had += filter(changes_weights, self._changes.replay())
            if (version := self._changes.weight_version) is not None:
                reason = await self._replay(channel, UpdateWeightVersionReqInput(new_version=version))
                if reason is not None:
                    return reason
        return await self._bring_up_to_date(channel, had, found=found)

    def _loads_of(self, kept: KeptChanges) -> list[Any]:
        """The changes that led to a reset group's adapters. A load that the log no longer has is made up, and undone.

        An adapter of --lora-paths may have been unloaded, and loaded again with the same id.
        """
        logged = {change.lora_id for change in self._changes.adapters if isinstance(change, ADAPTER_LOADS)}
        wanted = logged & kept.adapters.keys()
        unwanted = [
            LoadLoRAAdapterReqInput(lora_name=name, lora_path="", lora_id=lora_id)
            for lora_id, name in kept.adapters.items()
            if lora_id not in logged
        ]
        return [change for change in self._changes.adapters if change.lora_id in wanted] + unwanted

    async def _review_kept_changes(self, channel: Channel, kept: KeptChanges) -> str | None:
        """Returns None, or why a reset group cannot be brought up to date. It keeps the process groups that exist."""
        logged = {change.lora_id for change in self._changes.adapters}
        has_unwanted_version = kept.has_version and self._changes.weight_version is None
        if has_unwanted_version or not logged.issuperset(kept.unloaded):
            return "an update that it had received before its reset was rolled back"
        for name in kept.process_groups:
            if not self.update_groups.rejoin((channel.group, channel.epoch), name):
                # This fails only if an earlier frontend has done it.
                await self._replay(channel, DestroyWeightsUpdateGroupReqInput(group_name=name))
        return None

    async def take_new_weights(self, channel: Channel) -> str | None:
        """Like `prepare`, for a serving group that now gets the weights of a rolling update.

        The group must be drained and marked as not up to date. It must owe no reply (`GroupCommunicator.awaits`).
        """
        await self._failover.before_control(self._changes.weights)
        wanted = self._changes.replay()
        had = [change for change in self._changes.replay(old=True) if any(change is other for other in wanted)]
        return await self._bring_up_to_date(channel, had, new=True)

    async def _bring_up_to_date(
        self, channel: Channel, applied: list[Any], new: bool = False, found: WeightsName | None = None
    ) -> str | None:
        """Send the group all updates that it lacks.

        ``applied``: the updates that the group already has. ``found``: the name of its weights, if they are not the
        initial ones. ``new``: during a rolling update, give the group the new weights regardless of the progress.
        """
        rolling, old = self.rolling, self._starts_with_old() and not new
        #: name of the weights that the group has copied from a peer, or found on its GPU
        fetched: str | None = found
        #: the `AddedCorpora` sent to the group so far. A group that only changes its weights already has all.
        corpora: list[Any] = []
        #: name of the weights that `ReplacedWeights` has checked
        checked = CHANGING
        while not channel.closed:
            if self.rolling is not rolling:
                rolling, old = self.rolling, self._starts_with_old()
            self._changes.check_weight_files()
            if self._needs_peer_copy(fetched):
                fetched, reason = await self._transfers.bring(channel)
                if reason is not None:
                    self._unavailable_weights = None if self._up_to_date() or channel.closed else self._changes.content
                    return reason
                applied = [change for change in applied if not changes_weights(change)]
                continue
            wanted = self._changes.replay(old)
            if (reason := self._why_weights_are_unwanted(fetched, wanted)) is not None:
                return reason
            name = rolling.old if old and rolling is not None else self._changes.content
            missing = _not_among(wanted, applied)
            if outdated := _not_among(applied, wanted):
                reason = await self._undo(channel, outdated[0], missing)
                applied = _not_among(applied, outdated[:1])
            elif checked != name and self._has_loaded_files(missing):
                reason = await self._replaced_weights.check(channel, name)
                checked = name
            elif missing:
                reason = await self._apply_update(channel, missing[0], name)
                applied.append(missing[0])
            elif not new and (corpus := self._changes.corpora.next_missing(corpora)) is not None:
                corpora.append(corpus)
                await self._add_corpus(channel, corpus)
            else:
                self._finish_replay(channel, applied, name, old)
                return None
            if reason is not None:
                return reason
        return None

    def _has_loaded_files(self, missing: list[Any]) -> bool:
        """Whether a group that lacks only the ``missing`` updates has its final weights, and has them from files."""
        return self._changes.not_replayable is None and not any(map(changes_weights, missing))

    def _is_overwritten(self, change: Any, missing: list[Any]) -> bool:
        """Whether a group will get an update from disk that the other groups have loaded after ``change``."""
        if not isinstance(change, UpdateWeightFromDiskReqInput) or self.rolling is not None:
            return False
        was_rolled_back = any(change is other for other in self._rolled_back_loads)
        return not was_rolled_back and any(isinstance(other, UpdateWeightFromDiskReqInput) for other in missing)

    async def _undo(self, channel: Channel, change: Any, missing: list[Any]) -> str | None:
        # Trainers replace weights or adapters at every step. If that restarted the group, it might never catch up.
        if self._is_overwritten(change, missing):
            return None
        if not isinstance(change, ADAPTER_LOADS):
            return "an update that it had received was rolled back or replaced meanwhile"
        return await self._replay(channel, adapter_replay.undoing(change))

    def _needs_peer_copy(self, fetched: str | None) -> bool:
        """Whether the current weights cannot be replayed, and differ from those that the group has ``fetched``."""
        return self._changes.not_replayable is not None and fetched != self._changes.content

    def _why_weights_are_unwanted(self, fetched: str | None, wanted: list[Any]) -> str | None:
        """A reason if the ``fetched`` weights are out of date, and no update from disk will overwrite them."""
        if fetched == PRELOADED and not any(map(changes_weights, wanted)):
            return "it has started with the weights of an update, but is to serve those of the command line"
        if fetched not in (None, self._changes.content) and self._changes.weights is None:
            return "the update whose weights it copied was rolled back meanwhile"
        return None

    async def _apply_update(self, channel: Channel, change: Any, name: WeightsName) -> str | None:
        """Replay one update, and pass the result to a request that awaits it. Returns None, or why it failed.

        ``name``: of the weights that the group is to have in the end.
        """
        sent_at = clock.monotonic()
        reason = await self._idle(channel) if changes_weights(change) else None
        if reason is None:
            try:
                self._changes.sent_to(change, channel)
            except OSError as error:
                return f"its update cannot be saved to the update log: {error}"
            reason = await self._replay(channel, change)
            if reason is not None and changes_weights(change) and not channel.lifecycle.owes_reply:
                reason = await self._copy_instead(channel, change, name, reason)
        if reason is None and change is self._changes.weights:
            self._changes.confirm(change)
        is_awaited = self._awaited is not None and self._awaited[0] is change and not self._awaited[1].done()
        waits_for_next_start = channel.closed and self.is_cleared((channel.group, channel.epoch), sent_at)
        if self._awaited is not None and is_awaited and not waits_for_next_start:
            self._awaited[1].set_result(reason)
        return reason

    async def _copy_instead(self, channel: Channel, change: Any, name: WeightsName, failure: str) -> str | None:
        """The files of an update from disk may be half overwritten, or missing on the group's host."""
        if not await self._replaced_weights.copy_unloadable(channel, name):
            return failure
        logger.warning("%s has copied its weights from a peer, because %s", channel.lifecycle, failure)
        if change.weight_version is None:
            return None
        return await self._replay(channel, UpdateWeightVersionReqInput(new_version=change.weight_version))

    async def _add_corpus(self, channel: Channel, corpus: Any) -> None:
        """Replay one corpus. A failure is only logged, because the group can serve without the corpus."""
        if (reason := await self._replay(channel, corpus)) is not None:
            logger.warning(
                "worker group %d runs speculative decoding without one of the corpora: %s", channel.group, reason
            )

    def _finish_replay(self, channel: Channel, applied: list[Any], name: WeightsName, old: bool) -> None:
        """Record which weights and updates the group has now. ``old``: it got the old weights of a rolling update."""
        channel.lifecycle.weights = name
        self._groups.compare_weights(channel.lifecycle)
        channel.lifecycle.has_all_updates = not old
        # Also if no update has changed it, so that a reset does not inherit that of an earlier epoch.
        self._changes.set_weights_id(channel, channel.lifecycle.identity.fingerprint)
        self._replayed[channel.group, channel.epoch] = [one for one in applied if self._changes.is_recent(one)]

    async def _replay(self, channel: Channel, change: Any) -> str | None:
        name = type(change).__name__.removesuffix("ReqInput")
        message = adapter_replay.as_replayed(change) if isinstance(change, ADAPTER_CHANGES) else change
        if (reason := channel.refusal(message)) is not None:
            return f"{name} cannot be replayed to it: {reason}"
        logger.info("%s: replaying %s", channel.lifecycle, name)
        if isinstance(change, NO_REPLY_REQUESTS):
            self._groups.send(channel, change)
            return None
        reply = await self._ask(channel, message)
        if isinstance(change, ADAPTER_LOADS) and reply is not None:
            adapter_replay.compare_digest(change, reply)
            if reply.rid == adapter_replay.MISSING:
                logger.error(
                    "%s serves without the LoRA adapter %s: %s. Unload the adapter, and load it again.",
                    channel.lifecycle,
                    change.lora_name,
                    reply.error_message,
                )
                return None
        reason = _failure(reply)
        return None if reason is None else f"{name} could not be replayed to it: {reason}"

    async def _idle(self, channel: Channel) -> str | None:
        """Wait until the group is idle. Returns None, or why it did not become idle.

        SGLang flushes the cache after a weight update. A scheduler exits if that fails because requests are still
        running.
        """
        reason = _failure(await self._ask(channel, FlushCacheReqInput(timeout_s=IDLE_TIMEOUT_S)))
        return None if reason is None else f"its requests do not finish: {reason}"

    async def _ask(self, channel: Channel, request: Any) -> Any | None:
        """Send one request to a group that is not up to date. Returns the reply, or None if there is none in time.

        Such a group gets no other requests, so its next reply belongs to this one.
        """
        member = (channel.group, channel.epoch)
        self._replaying[member] = asyncio.get_running_loop().create_future()
        channel.lifecycle.owes_reply = True
        try:
            self._groups.send(channel, request)
            async with asyncio.timeout(self.timeout):
                reply = await self._replaying[member]
            channel.lifecycle.owes_reply = False
            return reply
        except (TimeoutError, ConnectionError):
            return None
        finally:
            del self._replaying[member]

    def _starts_with_old(self) -> bool:
        """Whether a group that starts now should get the old weights of a rolling update."""
        return self.rolling is not None and self.rolling.starts_with_old()

    # ---- groups that differ --------------------------------------------------------------------------------------

    def disagree(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> bool:
        """Restart the groups that failed a request that others applied. The caller then gets the others' reply.

        Returns False, and does nothing, if the request is not an update. For example, a group that could not start the
        profiler keeps serving.
        """
        if not self._changes.is_change(request):
            return False
        for (group, epoch), why in failed.items():
            self._restart(group, epoch, f"{name} failed there: {why}")
        return True

    def none_succeeded(
        self, request: Any, name: str, failed: dict[GroupEpoch, str], timed_out: Collection[GroupEpoch] = ()
    ) -> None:
        """Roll back a request that no group is known to have applied, so that new groups do not get it.

        Groups that did not reply may have applied it anyway, and others may have a mix of old and new weights. Both are
        restarted.
        """
        self._changes.corpora.retract(request)
        if is_change := self._changes.is_change(request):
            self._retract(request, name)
            self._roll_back_lost_update()  # the request may have been the end of that update
        for (group, epoch), why in failed.items():
            if spoiled(why) or (is_change and (group, epoch) in timed_out):
                self._restart(group, epoch, f"{name} failed there: {why}")

    def _restart(self, group: int, epoch: int, why: str) -> None:
        """Restart a group, and keep every frontend from using it meanwhile."""
        self._worker_groups.kill(group, epoch, why)
        self._changes.save_groups()

    def _retract(self, request: Any, name: str) -> None:
        """Roll back a request. No group that stays up to date may have applied it."""
        self._changes.retract(request)
        if isinstance(request, UpdateWeightFromDiskReqInput):
            self._rolled_back_loads.append(request)
        for channel in self._groups.channels.values():
            channel.lifecycle.has_all_updates |= channel.lifecycle.is_up_to_date
        self._changes.save_groups()
        if changes_weights(request):
            self._serve_weights(self._up_to_date().values())
        for (group, epoch), replayed in list(self._replayed.items()):
            if any(change is request for change in replayed):
                self._restart(group, epoch, f"{name} was replayed to it and then failed in the others")

    def roll_back(self, request: Any) -> None:
        """Roll back a failed rolling update. No up-to-date group may have its weights."""
        self._retract(request, "the weight update")

    def has_pending_changes(self) -> bool:
        """Whether an update still awaits replies from groups."""
        sent = [communicator.in_progress for communicator in self._communicators.values()]
        return self._awaited is not None or any(self._changes.is_change(one) for one in sent if one is not None)

    def weights_change(self) -> bool:
        """Whether a weight update of all groups at once is in progress."""
        return any(
            communicator.in_progress is not None and changes_weights(communicator.in_progress)
            for communicator in self._communicators.values()
        )

    def _serve_weights(self, channels: Iterable[Channel]) -> None:
        """Record that new requests use the current weights, and that these groups have them."""
        if self._changes.paused:
            span_update(self._failover.dispatcher, self._changes.content, self._changes.is_paused_in_place)
        self._failover.journal.weights = self._changes.content
        self._groups.set_weights(channels, self._changes.content)
