"""Sends control requests to all worker groups, and makes sure that all groups that serve did the same.

A control request is any that does not generate: a weight update, a flush, a profile. If some groups fail at one that
others followed, they start again. A group that starts gets all earlier changes before it serves.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any

from fastapi import HTTPException
from sglang.srt.managers.io_struct import (
    BeginWeightUpdateReqInput,
    ContinueGenerationReqInput,
    DestroyWeightsUpdateGroupReqInput,
    FlushCacheReqInput,
    FlushCacheReqOutput,
    GetInternalStateReq,
    InitWeightsSendGroupForRemoteInstanceReqInput,
    InitWeightsUpdateGroupReqInput,
    PauseGenerationReqInput,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    SendWeightsToRemoteInstanceReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightFromDiskReqOutput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromIPCReqInput,
    UpdateWeightVersionReqInput,
)

from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weights_name import AT_START, CHANGING, WeightsName
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.fan_out import DpRankReplies, GroupCommunicator, GroupEpoch
from sglang_kevlar.server.groups import FrontendGroups
from sglang_kevlar.server.message_validation import InvalidRequestError, check_message
from sglang_kevlar.weights.control_guards import IDLE_TIMEOUT, needs_idle_groups, wait_until_idle
from sglang_kevlar.weights.peer_copy import WeightTransfers
from sglang_kevlar.weights.update_log import OpenUpdateLost, UpdateLog, changes_weights
from sglang_kevlar.weights.update_split import UpdateGroups
from sglang_kevlar.worker.messages import RefusedReqOutput, tag_of

if TYPE_CHECKING:
    from sglang_kevlar.server.failover import SglangFailover
    from sglang_kevlar.weights.rolling_update import RollingWeights
from sglang_kevlar.upstream import state
from sglang_kevlar.upstream.adapter import messages_api

logger = logging.getLogger(__name__)

#: requests that a scheduler follows without an answer
_UNANSWERED = (PauseGenerationReqInput, ContinueGenerationReqInput)
#: All groups get these requests at the same time. At some of them the ranks of all groups have to meet, some free
#: memory that is needed everywhere, and some are frequent and cannot harm a group. Any other request goes to one group
#: first, and to the rest if that group has done it.
_AT_ONCE = (
    DestroyWeightsUpdateGroupReqInput,
    FlushCacheReqInput,
    GetInternalStateReq,
    InitWeightsSendGroupForRemoteInstanceReqInput,
    InitWeightsUpdateGroupReqInput,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    SendWeightsToRemoteInstanceReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromIPCReqInput,
)
#: Upstream's message has one of these parts if a failed update may have changed some of the weights, or all of them.
_SPOILED = ("Rolling back", "partially updated", "the cache was not flushed")
NO_ANSWER = "no answer"
#: seconds between two looks whether lost groups are back
LOOK = 0.1
ROLLING = "a weight update goes from group to group; see `weights` in /kevlar/status"
#: the ``rid`` of a flush that does not wait for running requests
_UNDER_LOAD = "kevlar-under-load"
_RETRACT = PauseGenerationReqInput(mode="retract")
_CONTINUE = ContinueGenerationReqInput(torch_empty_cache=False)
#: A group refuses even that flush while a grammar is being compiled, or KV is on its way from or to it.
FLUSH_ATTEMPTS, FLUSH_RETRY_S = 5, 0.5
#: how long the stages of a pipeline may take to become idle for a flush under load
PIPELINE_FLUSH_S = 5.0


def _is_under_load(request: Any) -> bool:
    return isinstance(request, FlushCacheReqInput) and request.rid == _UNDER_LOAD


def spoiled(why: str) -> bool:
    """Whether a group may have a mixture of old and new weights, after an update that failed with this message."""
    return any(said in why for said in _SPOILED)


class ControlRequests:
    """Has one `GroupCommunicator` for each kind of control request, and brings new groups up to date."""

    def __init__(
        self,
        failover: SglangFailover,
        groups: FrontendGroups,
        changes: UpdateLog,
        tp_size: int,
        timeout: float,
        metrics: NoMetrics,
        parts: int = 1,
        pp_size: int = 1,
    ) -> None:
        """``parts``: how many answers each group gives."""
        self._pipelined = pp_size > 1
        self._failover = failover
        self._groups = failover.groups
        self._worker_groups = groups
        self._changes = changes
        changes.channels = failover.groups.channels
        self.timeout = timeout
        self._parts = DpRankReplies(parts)
        self.update_groups = UpdateGroups(tp_size, pp_size, lambda: groups.ids())
        self._transfers = WeightTransfers(failover.groups, changes, self.weights_change, timeout, metrics)
        #: The key is the type of the answer to the request.
        self._communicators: dict[type, GroupCommunicator] = {}
        #: groups that are being brought up to date, with the answer that each owes us
        self._replaying: dict[GroupEpoch, asyncio.Future[Any]] = {}
        #: the earlier changes that each living group was sent when it started
        self._replayed: dict[GroupEpoch, list[Any]] = {}
        #: An update that came when no group served. The future gets None when the first new group has taken it, or the
        #: reason why that group could not.
        self._awaited: tuple[Any, asyncio.Future[str | None]] | None = None
        #: Whether groups on other hosts have the open update. They may come back with it when all seem to be lost.
        self._update_is_remote = False
        #: the update that goes from group to group, or None when there is none
        self.rolling: RollingWeights | None = None

    def communicator(self, name: str, answer: type) -> GroupCommunicator:
        made = self._communicators[answer] = GroupCommunicator(name, self)
        return made

    async def ready(self, name: str, request: Any) -> None:
        """Wait until the request can be sent. Raises HTTPException 400 if the groups would not survive it."""
        await self._failover.first_group()
        if isinstance(request, InitWeightsUpdateGroupReqInput):
            await self._all_serve(name, self.update_groups.needed(request))
        if needs_idle_groups(request) and self._up_to_date():
            flush = self._communicators[FlushCacheReqOutput]
            await wait_until_idle(name, request, self._failover, self._changes, flush)

    async def _all_serve(self, name: str, groups: int) -> None:
        """Wait until so many groups serve. A trainer that waits for the ranks of a lost one would do so for ever."""
        deadline = asyncio.get_running_loop().time() + self.timeout
        while (serving := len(self._up_to_date())) < groups:
            if asyncio.get_running_loop().time() > deadline:
                raise HTTPException(503, f"{name}: only {serving} of {groups} worker groups serve")
            await asyncio.sleep(LOOK)

    def turns(self, request: Any) -> list[Collection[GroupEpoch]]:
        """Which groups get the request at the same time, in order: most requests go to the least busy group first.

        A request may end the group that gets it. The other groups then do not get it.
        """
        running = {group: load.requests for group, load in self._groups.router.groups.items()}
        members = sorted(self._up_to_date(), key=lambda member: running.get(member[0], 0))
        if _is_under_load(request):
            members = [member for member in members if self._groups.channels[member[0]].refusal(_RETRACT) is None]
        if isinstance(request, _AT_ONCE) or len(members) < 2:
            return [members] if members else []
        return [members[:1], members[1:]]

    def _up_to_date(self) -> dict[GroupEpoch, Channel]:
        return {(c.group, c.epoch): c for c in self._groups.channels.values() if c.lifecycle.is_up_to_date}

    def broadcast(self, request: Any, members: Collection[GroupEpoch] | None = None) -> set[GroupEpoch]:
        """Send a request to every group that serves, or only to ``members``. Returns the groups that it was sent to.

        A request that changes groups is remembered for those that start later. Raises HTTPException 400 if a group
        could not take the request, 409 during an update that goes from group to group, and 507 when the disk is full.
        """
        serving = self._up_to_date()
        self.check(request, serving.values())
        channels = {member: channel for member, channel in serving.items() if members is None or member in members}
        if self.rolling is not None and self._changes.is_change(request):
            raise HTTPException(409, f"{type(request).__name__}: {ROLLING}")
        messages = self.update_groups.messages(request, channels.keys())
        if self._changes.is_recent(request):  # the first group has done it
            for channel in channels.values():
                channel.lifecycle.has_changes = True
            self._changes.save_groups()
        elif self._changes.is_change(request):
            for channel in self._groups.channels.values():
                channel.lifecycle.has_changes &= (channel.group, channel.epoch) in channels
        try:
            self._changes.record(request)
        except HTTPException:
            self._retract(request, type(request).__name__)
            raise
        self._changes.corpora.record(request)
        if isinstance(request, FlushCacheReqInput):
            # A group that follows at once must not copy what a busy one still has.
            self._groups.set_flushing(True)
            self._flush_others()
        weights = changes_weights(request)
        if isinstance(request, BeginWeightUpdateReqInput):
            self._update_is_remote = any(channel.remote for channel in serving.values())
        if weights:
            # Each group gets this before the update, so it neither copies KV nor uses copies until the update is done.
            # Those that get it later have the old weights until then.
            self._groups.set_weights(
                [c for c in serving.values() if c.lifecycle.weights != self._changes.content], CHANGING
            )
        if _is_under_load(request):
            return {member for member, channel in channels.items() if self._send_under_load(channel, request)}
        sent = {member for member, channel in channels.items() if self._groups.send(channel, messages[member])}
        if weights:
            self._serve_weights(channels.values())
        return sent

    async def flush_under_load(self) -> str | None:
        """Flush the KV of all groups and shadows although requests run; those recompute theirs.

        Returns why that failed, or None. External workers share no KV with our groups, and keep their caches.
        """
        problem = None
        for attempt in range(FLUSH_ATTEMPTS):
            await asyncio.sleep(FLUSH_RETRY_S if attempt else 0)
            flush = FlushCacheReqInput(rid=_UNDER_LOAD, timeout_s=PIPELINE_FLUSH_S if self._pipelined else None)
            try:
                answers = await self._communicators[FlushCacheReqOutput](flush)
            finally:
                for channel in self._up_to_date().values():
                    self.continue_pipeline(channel)
            problem = next((messages_api.error_message(each) for each in answers if not each.success), None)
            if problem is None:
                break
        return problem

    def _send_under_load(self, channel: Channel, flush: FlushCacheReqInput) -> bool:
        """SGLang flushes only when idle, or paused with its requests retracted. All three messages leave at once, so
        neither an operator's call nor the end of this frontend can leave a group paused."""
        then = [] if self._changes.paused or self._pipelined else [_CONTINUE]
        return all(self._groups.send(channel, message) for message in (_RETRACT, flush, *then))

    def continue_pipeline(self, channel: Channel) -> None:
        """End the pause of a flush under load. A pipeline flushes only after its stages have voted, so it continues
        when it has answered, or when the next frontend finds it."""
        if self._pipelined and not self._changes.paused and channel.refusal(_CONTINUE) is None:
            self._groups.send(channel, _CONTINUE)

    def tell(self, request: Any) -> None:
        """Send a request that changes no answers to the groups that take it from this frontend."""
        self.check(request, ())
        for channel in self._up_to_date().values():
            if channel.refusal(request) is None:
                self._groups.send(channel, request)

    def ended(self, request: Any) -> None:
        """Nobody waits for answers to a request any more."""
        if isinstance(request, FlushCacheReqInput):
            self._groups.set_flushing(False)
        # The communicator still compares the answers, and may take the request back, in this step of the event loop.
        asyncio.get_running_loop().call_soon(self._settle)

    def _settle(self) -> None:
        if self.rolling is None and self._awaited is None:
            self._changes.settle([one.under_way for one in self._communicators.values()])

    def _flush_others(self) -> None:
        """Flush what groups have left that do not serve: their KV outlives them."""
        # A group that has just become up to date takes over KV when it gets its first plan. So it gets that before the
        # flush.
        self._groups.notify_hooks()
        self._worker_groups.forget_kv({group for group, _ in self._up_to_date()})

    def answer(self, member: GroupEpoch, reply: Any) -> bool:
        """Take a group's answer. Returns False if it answers no control request of this class."""
        if self._transfers.answer(member, reply):
            return True
        refused = isinstance(reply, RefusedReqOutput)
        communicator = self._asked_for(reply.request) if refused else self._communicators.get(type(reply))
        asked = self._replaying.get(member, communicator)
        if asked is None and not refused:
            return False
        if (reply := self._parts.add(member, asked, reply)) is None:
            return True
        if isinstance(asked, GroupCommunicator):
            asked.on_answer(member, reply)
        elif asked is None:
            logger.error("worker group %d refused a request that nobody waits for: %s", member[0], reply.message)
        elif not asked.done():
            asked.set_result(reply)
        return True

    def _asked_for(self, request: str) -> GroupCommunicator | None:
        """The communicator that waits for the answers to a request of this type, or None."""
        waiting = (one for one in self._communicators.values() if tag_of(type(one.under_way)) == request)
        return next(waiting, None)

    def group_lost(self, member: GroupEpoch) -> None:
        flush = self._communicators.get(FlushCacheReqOutput)
        if flush is not None and flush.awaits(member):
            self._flush_others()
        for communicator in self._communicators.values():
            communicator.on_group_lost(member)
        self._transfers.group_lost(member)
        self._parts.group_lost(member)
        if not self._up_to_date() and not self._update_is_remote and self._changes.update_open:
            logger.warning(
                "the last worker group with an open weight update was lost: groups start with the old weights"
            )
            self._changes.record(OpenUpdateLost())
            self._serve_weights(())
        self._replayed.pop(member, None)
        replay = self._replaying.get(member)
        if replay is not None and not replay.done():
            replay.set_exception(ConnectionError("the group was lost"))

    def weights_are_lost(self) -> bool:
        """Whether no group is left that has the weights. None serves before they come from disk."""
        return self._changes.not_replayable is not None and not self._up_to_date()

    async def update_weights_from_disk(self, request: UpdateWeightFromDiskReqInput) -> list[Any]:
        """Update all groups, and return their answers.

        After an update that cannot be sent again, it may be that no group is left that has the weights, so that none
        can serve. The new weights then replace the lost ones. The first group that starts with them shows whether they
        can be loaded, and its answer is returned.
        """
        await self._failover.first_group()
        if not self.weights_are_lost():
            return list(await self._communicators[UpdateWeightFromDiskReqOutput](request))
        if self._awaited is not None:
            raise HTTPException(409, "update_weights_from_disk: another one waits for a worker group")
        self.check(request, ())
        self._changes.record(request)
        self._serve_weights(())
        self._awaited = (request, asyncio.get_running_loop().create_future())
        try:
            async with asyncio.timeout(self.timeout):
                reason = await self._awaited[1]
        except TimeoutError:
            reason = f"no worker group took it within {self.timeout:g} s"
        finally:
            self._awaited = None
        if reason is not None:
            self._retract(request, "update_weights_from_disk")
        message = reason or "Succeeded to update model weights in the first worker group that started since."
        return [UpdateWeightFromDiskReqOutput(success=reason is None, message=message, num_paused_requests=0)]

    # ---- groups that start ---------------------------------------------------------------------------------------

    async def prepare(self, channel: Channel) -> str | None:
        """Send all earlier changes to a group that starts, also those that come meanwhile.

        Returns None, or why the group must not serve (`ResponseSink.prepare_group`).
        """
        if self._changes.is_doubtful(channel.place.name):
            return "its weights were being changed when the frontend was lost, and are not known"
        # Epochs of groups on other hosts are counted by each frontend itself, so those of an earlier one say nothing.
        if not channel.remote and self._changes.has_all(channel.group, channel.epoch):
            channel.lifecycle.weights, channel.lifecycle.has_changes = self._changes.content, True
            return None  # the group served an earlier frontend, and is up to date
        if (found := channel.lifecycle.weights) in (CHANGING, AT_START):
            return await self._bring_up_to_date(channel, [])
        # Its epoch was made ahead, and goes on with what an update has left on a GPU.
        if found != self._changes.content or self.rolling is not None:
            return "the weights that it goes on with are not the current ones"
        had = [change for change in self._changes.replay() if changes_weights(change)]
        if (version := self._changes.weight_version) is not None:
            reason = await self._replay(channel, UpdateWeightVersionReqInput(new_version=version))
            if reason is not None:
                return reason
        return await self._bring_up_to_date(channel, had, found=found)

    async def take_new_weights(self, channel: Channel) -> str | None:
        """Like `prepare`, for a group that serves already and now gets the weights of a `weights.rolling_plan` update.

        The group must be empty and marked as not up to date. It must owe no answer (`GroupCommunicator.awaits`).
        """
        wanted = self._changes.replay()
        had = [change for change in self._changes.replay(old=True) if any(change is other for other in wanted)]
        return await self._bring_up_to_date(channel, had, new=True)

    def awaits(self, member: GroupEpoch) -> bool:
        """Whether this group still owes an answer."""
        return any(communicator.awaits(member) for communicator in self._communicators.values())

    async def _bring_up_to_date(
        self, channel: Channel, applied: list[Any], new: bool = False, found: WeightsName | None = None
    ) -> str | None:
        """Send the group all changes that it lacks. ``applied`` are those that it has, and ``found`` names its weights
        if they are not those of the start.

        During an update that goes from group to group, ``new`` says that the group gets the new weights in any case.
        """
        rolling, old = self.rolling, self._starts_with_old() and not new
        #: name of the weights that the group copied from another one, or found
        fetched: str | None = found
        #: what the group has been given of `AddedCorpora`. A group that only changes its weights has them all.
        corpora: list[Any] = []
        while not channel.closed:
            if self.rolling is not rolling:
                rolling, old = self.rolling, self._starts_with_old()
            self._changes.look_for_files()
            if self._changes.not_replayable is not None and fetched != self._changes.content:
                fetched, reason = await self._transfers.bring(channel)
                if reason is not None:
                    return reason
                applied = [change for change in applied if not changes_weights(change)]
                continue
            if fetched not in (None, self._changes.content) and self._changes.weights is None:
                return "the update whose weights it copied was taken back meanwhile"
            wanted = self._changes.replay(old)
            if any(all(change is not other for other in wanted) for change in applied):
                return "a change that it had received was taken back or replaced meanwhile"
            missing = [change for change in wanted if all(change is not other for other in applied)]
            if not missing and not new and (corpus := self._changes.corpora.next_one(corpora)) is not None:
                corpora.append(corpus)
                if (reason := await self._replay(channel, corpus)) is not None:
                    logger.warning("worker group %d drafts without a corpus: %s", channel.group, reason)
                continue
            if not missing:
                channel.lifecycle.weights = rolling.old if old and rolling is not None else self._changes.content
                if rolling is not None and not old:
                    self._changes.proven()
                channel.lifecycle.has_changes = not old
                self._changes.save_groups()
                self._replayed[channel.group, channel.epoch] = [one for one in applied if self._changes.is_recent(one)]
                return None
            reason = await self._idle(channel) if changes_weights(missing[0]) else None
            if reason is None:
                if rolling is not None and missing[0] is self._changes.weights:
                    try:
                        self._changes.sent_to(channel.place.name)
                    except OSError as error:
                        return f"that it gets other weights cannot be written down: {error}"
                reason = await self._replay(channel, missing[0])
            if self._awaited is not None and self._awaited[0] is missing[0] and not self._awaited[1].done():
                self._awaited[1].set_result(reason)
            if reason is not None:
                return reason
            applied.append(missing[0])
        return None

    async def _replay(self, channel: Channel, change: Any) -> str | None:
        name = type(change).__name__.removesuffix("ReqInput")
        if (reason := channel.refusal(change)) is not None:
            return f"{name} cannot be replayed to it: {reason}"
        logger.info("%s: replaying %s", channel.lifecycle, name)
        if isinstance(change, _UNANSWERED):
            self._groups.send(channel, change)
            return None
        reason = await self._ask(channel, change)
        return None if reason is None else f"{name} could not be replayed to it: {reason}"

    async def _idle(self, channel: Channel) -> str | None:
        """Wait until the group has ended all requests. Returns None, or why it did not.

        Upstream flushes the cache after a weight update. A scheduler that cannot, because requests still run, exits.
        """
        reason = await self._ask(channel, FlushCacheReqInput(timeout_s=IDLE_TIMEOUT))
        return None if reason is None else f"its requests do not end: {reason}"

    async def _ask(self, channel: Channel, request: Any) -> str | None:
        """Send one request to a group that is not up to date. Returns None, or why the group did not follow it.

        Nobody else sends requests to such a group, so its next answer belongs to this one.
        """
        member = (channel.group, channel.epoch)
        self._replaying[member] = asyncio.get_running_loop().create_future()
        try:
            self._groups.send(channel, request)
            async with asyncio.timeout(self.timeout):
                answer = await self._replaying[member]
        except (TimeoutError, ConnectionError):
            return NO_ANSWER
        finally:
            del self._replaying[member]
        return None if messages_api.succeeded(answer) else messages_api.error_message(answer)

    def _starts_with_old(self) -> bool:
        """Whether a group that starts now should get the old weights, while an update goes from group to group."""
        return self.rolling is not None and self.rolling.starts_with_old()

    # ---- groups that differ --------------------------------------------------------------------------------------

    def disagree(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> bool:
        """Restart the groups that failed at a request that others followed. The answer is then that of the others.

        Returns False, and does nothing, if the request changes no group. A group that could not start a profile, for
        example, goes on.
        """
        if not self._changes.is_change(request):
            return False
        for (group, epoch), why in failed.items():
            self._end(group, epoch, f"{name} failed there: {why}")
        return True

    def nobody_did(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> None:
        """Forget a request that no group is known to have followed, so that new groups do not get it.

        Groups that did not answer may have followed it all the same, and others may have a mixture of old and new
        weights. Those start again.
        """
        self._changes.corpora.retract(request)
        if is_change := self._changes.is_change(request):
            self._retract(request, name)
        for (group, epoch), why in failed.items():
            if spoiled(why) or (is_change and why.startswith(NO_ANSWER)):
                self._end(group, epoch, f"{name} failed there: {why}")

    def _end(self, group: int, epoch: int, why: str) -> None:
        """Let a group start again, and let no frontend use it meanwhile."""
        self._worker_groups.kill(group, epoch, why)
        self._changes.save_groups()

    def _retract(self, request: Any, name: str) -> None:
        """No group that stays up to date may have followed the request."""
        self._changes.retract(request)
        for channel in self._groups.channels.values():
            channel.lifecycle.has_changes |= channel.lifecycle.is_up_to_date
        self._changes.save_groups()
        if changes_weights(request):
            self._serve_weights(self._up_to_date().values())
        for (group, epoch), replayed in list(self._replayed.items()):
            if any(change is request for change in replayed):
                self._end(group, epoch, f"{name} was replayed to it and then failed in the others")

    def take_back(self, request: Any) -> None:
        """Forget a `weights.rolling_plan` update that failed. No up-to-date group may have its weights."""
        self._retract(request, "the weight update")

    def changes_under_way(self) -> bool:
        """Whether a change has been sent that not all groups have answered yet."""
        sent = [communicator.under_way for communicator in self._communicators.values()]
        return self._awaited is not None or any(self._changes.is_change(one) for one in sent if one is not None)

    def weights_change(self) -> bool:
        """Whether a weight update is under way."""
        return self.rolling is not None or any(
            communicator.under_way is not None and changes_weights(communicator.under_way)
            for communicator in self._communicators.values()
        )

    def _serve_weights(self, channels: Iterable[Channel]) -> None:
        """Note that requests begin with the current weights, and that these groups have them."""
        self._failover.journal.weights = self._changes.content
        self._groups.set_weights(channels, self._changes.content)

    @staticmethod
    def check(request: Any, channels: Iterable[Channel]) -> None:
        """Raise HTTPException 400 if one of these groups cannot take the request, and 501 if no group may get it."""
        kind = type(request)
        if kind.__module__.startswith("sglang.") and (why := state.why_refused("messages", kind.__name__)):
            raise HTTPException(501, f"{kind.__name__} is not served: {why}")
        try:
            check_message(request)
        except InvalidRequestError as error:
            raise HTTPException(400, f"{type(request).__name__}: {error}") from error
        for channel in channels:
            if (reason := channel.refusal(request)) is not None:
                raise HTTPException(400, f"{type(request).__name__}: {reason}")
