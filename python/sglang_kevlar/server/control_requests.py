"""Sends control requests to all worker groups, and collects their replies.

A control request is any that does not generate: a flush, a profile, a weight update. This class sends those that leave
no lasting change in a group. The others have to be replayed to each group that restarts, which the subclass in
`weights.control_replay` does.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, TypeAlias

from fastapi import HTTPException
from sglang.srt.managers.io_struct import (
    ClearHiCacheReqInput,
    ContinueGenerationReqInput,
    DestroyWeightsUpdateGroupReqInput,
    FlushCacheReqInput,
    FlushCacheReqOutput,
    GetInternalStateReq,
    GetInternalStateReqOutput,
    InitWeightsSendGroupForRemoteInstanceReqInput,
    InitWeightsUpdateGroupReqInput,
    PauseGenerationReqInput,
    ProfileReq,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    SendWeightsToRemoteInstanceReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromIPCReqInput,
)

from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.failure import RETRY_AFTER_S, InvalidRequestError
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.fan_out import ControlCall, DpRankReplies, GroupCommunicator, GroupEpoch, RefusedCallError
from sglang_kevlar.server.message_validation import check_message
from sglang_kevlar.server.volatile_state import VolatileState
from sglang_kevlar.upstream import state
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.worker.messages import RefusedReqOutput

logger = logging.getLogger(__name__)

#: called on a cache flush, with the groups that receive the flush (`ServerPlugin.flush_stored_kv`)
FlushStoredKv: TypeAlias = Callable[[Collection[int]], None]

#: requests after which a restarted group computes the same as the others, so that they need no replay
_NEED_NO_REPLAY = (FlushCacheReqInput, GetInternalStateReq, ProfileReq)
#: requests to which a scheduler sends no reply
NO_REPLY_REQUESTS = (PauseGenerationReqInput, ContinueGenerationReqInput)
#: Requests that go to all groups at once: some need a rendezvous of all groups' ranks, some free memory that is needed
#: everywhere, and some are frequent and harmless. Any other request goes to one canary group first, and to the rest
#: only if it succeeds there.
_NO_CANARY = (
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
#: Requests in which a process outside the server takes part, which would not do so again.
_COLLECTIVES = (
    InitWeightsSendGroupForRemoteInstanceReqInput,
    InitWeightsUpdateGroupReqInput,
    SendWeightsToRemoteInstanceReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromIPCReqInput,
)
#: Verdicts that clear a control request. The others do not: it may have broken a feature, left a batch too little
#: memory, or caused the hang that made an operator restart the group.
_CLEARING_VERDICTS = (BlameVerdict.DEVICE, BlameVerdict.REQUEST)
#: how often to check whether lost groups are back
POLL_INTERVAL_S = 0.1
#: SGLang's error message contains one of these if a failed update may have changed some or all of the weights.
_PARTIAL_UPDATE_MARKERS = ("Rolling back", "partially updated", "the cache was not flushed")
#: the ``rid`` of a flush that does not wait for running requests
_UNDER_LOAD = "kevlar-under-load"
_RETRACT = PauseGenerationReqInput(mode="retract")
_CONTINUE = ContinueGenerationReqInput(torch_empty_cache=False)
#: A group rejects even a flush under load while it compiles a grammar, or sends or receives KV.
FLUSH_ATTEMPTS, FLUSH_RETRY_S = 5, 0.5
#: how long the stages of a pipeline may take to become idle for a flush under load
PIPELINE_FLUSH_S = 5.0


def is_under_load(request: Any) -> bool:
    return isinstance(request, FlushCacheReqInput) and request.rid == _UNDER_LOAD


def _never_waits(request: Any) -> bool:
    """Routers poll the internal state, and must learn of an outage. `core.kv_discards` repeats its flush itself."""
    return isinstance(request, GetInternalStateReq) or is_under_load(request)


def spoiled(why: str) -> bool:
    """Whether a group may have a mixture of old and new weights, after an update that failed with this message."""
    return any(marker in why for marker in _PARTIAL_UPDATE_MARKERS)


class ControlRequests:
    """Has one `GroupCommunicator` for each type of control request."""

    def __init__(
        self, failover: SglangFailover, flush_stored_kv: FlushStoredKv, timeout: float, parts: int = 1, pp_size: int = 1
    ) -> None:
        """
        Args:
            failover: has the connected groups.
            flush_stored_kv: invalidates the KV of groups that a flush does not reach.
            timeout: seconds that the groups have to reply.
            parts: attention DP ranks of each group; each of them replies.
            pp_size: pipeline stages of a group in the configured layout.
        """
        self._pp_size = pp_size
        self._failover = failover
        self._groups = failover.groups
        self._flush_stored_kv = flush_stored_kv
        self.timeout = timeout
        self._parts = DpRankReplies(parts)
        self._is_paused = False
        self._volatile = VolatileState()
        #: by the type of the reply
        self._communicators: dict[type, GroupCommunicator] = {}
        #: groups that are being brought up to date, each with its outstanding reply
        self._replaying: dict[GroupEpoch, asyncio.Future[Any]] = {}

    @property
    def paused(self) -> bool:
        """Whether an operator has paused generation."""
        return self._is_paused

    def is_idle(self) -> bool:
        """Whether the groups may generate, and no control request is on its way to them."""
        busy = (answer for answer, communicator in self._communicators.items() if communicator.is_busy)
        return not self.paused and all(answer is GetInternalStateReqOutput for answer in busy)

    def why_restart_harms(self) -> str:
        """A clause that says what a planned restart of a group would lose or disturb now; empty if nothing."""
        return "" if self.is_idle() else "generation is paused, or an admin call is in progress"

    def may_have_stale_kv(self) -> bool:
        """Whether the last update that an earlier frontend made may have left KV of other weights in the caches."""
        return False

    def communicator(self, name: str, answer: type) -> GroupCommunicator:
        created = self._communicators[answer] = GroupCommunicator(name, self)
        return created

    async def hold(self, call: ControlCall) -> None:
        """Wait until a group can take the call. Raises HTTPException after --hold-timeout, or if none ever will."""
        await self._failover.first_group()
        while not self.turns(call.request, call.suspected_in):
            self._refuse_without_state(call)
            if (why := self._why_wait_ends(call)) is not None:
                raise HTTPException(503, f"{call.name}: {why}", {"Retry-After": f"{RETRY_AFTER_S:g}"})
            self._failover.worker_groups.skip_backoff()
            await asyncio.sleep(POLL_INTERVAL_S)

    def _refuse_without_state(self, call: ControlCall) -> None:
        holders, alive = self._volatile.needed_by(call.request), self._alive()
        if holders is not None and alive.isdisjoint(holders):
            loss = self._volatile.describe_loss(call.request, alive)
            self._volatile.finished(call.request)
            raise RefusedCallError(call.name, f"{loss}; create it again")

    def check_storage(self) -> None:
        """Raises RefusedCallError if a group has lost the storage backend that a call has attached."""
        if loss := self._volatile.describe_loss(ClearHiCacheReqInput(), self._alive()):
            raise RefusedCallError("hicache_storage_backend", f"{loss}; attach it again, or detach it")

    @property
    def _hold_timeout_s(self) -> float:
        return self._failover.dispatcher.waiting.queue.timeout_s

    def _why_wait_ends(self, call: ControlCall) -> str | None:
        if call.is_abandoned or _never_waits(call.request):
            return "no worker group serves"
        if clock.monotonic() - call.waits_since < self._hold_timeout_s:
            return None
        waited = f"{self._hold_timeout_s:g} s (--hold-timeout)"
        if call.suspected_in:
            groups = ", ".join(map(str, sorted(call.suspected_in)))
            return f"this request may have crashed worker group {groups}, which has not restarted within {waited}"
        return f"no worker group has served for {waited}"

    async def ready(self, name: str, request: Any) -> None:
        """Prepare the groups for an attempt. Raises HTTPException if they would not survive it."""
        await self._failover.before_control(request)

    def turns(self, request: Any, first_of: Collection[int] = ()) -> list[Collection[GroupEpoch]]:
        """The waves of groups that get the request, in order; none if it has to wait.

        Most requests go to the least busy group first, so that they crash no other. ``first_of``: if any, that group
        must be one of these.
        """
        running = {group: load.requests for group, load in self._groups.router.groups.items()}
        members = sorted(self._up_to_date(), key=lambda member: running.get(member[0], 0))
        if is_under_load(request):
            members = [member for member in members if self._groups.channels[member[0]].refusal(_RETRACT) is None]
        if (holders := self._volatile.needed_by(request)) is not None:
            members = [member for member in members if member in holders]
        canary = next((member for member in members if not first_of or member[0] in first_of), None)
        if canary is None:
            return []
        if len(members) == 1 or (isinstance(request, _NO_CANARY) and not first_of):
            return [members]
        return [[canary], [member for member in members if member != canary]]

    def is_cleared(self, member: GroupEpoch, sent_at: float) -> bool:
        """Whether a request that was sent at this monotonic time cannot have caused the loss of a group."""
        incident = self._failover.dispatcher.detector.incident(*member)
        has_other_cause = incident.facts.is_from_outside or incident.verdict in _CLEARING_VERDICTS
        return has_other_cause or incident.began_at < sent_at

    def may_repeat(self, call: ControlCall, is_cleared: bool) -> bool:
        """Whether a call may have another attempt. ``is_cleared``: of the crash that has ended its last one."""
        has_attempts_left = call.attempts <= self._failover.dispatcher.args.max_redirects
        needs_lost_state = not is_cleared and self._volatile.needed_by(call.request) is not None
        return has_attempts_left and not needs_lost_state and not isinstance(call.request, _COLLECTIVES)

    def _alive(self) -> set[GroupEpoch]:
        return {(c.group, c.epoch) for c in self._groups.channels.values() if not c.lifecycle.is_over}

    def _up_to_date(self) -> dict[GroupEpoch, Channel]:
        return {(c.group, c.epoch): c for c in self._groups.channels.values() if c.lifecycle.is_up_to_date}

    def broadcast(self, request: Any, members: Collection[GroupEpoch] | None = None) -> set[GroupEpoch]:
        """Send a request to every serving group, or only to ``members``. Returns the groups that it was sent to.

        Raises HTTPException if the request is rejected, in which case no group has received it.
        """
        serving = self._up_to_date()
        self.check(request, serving.values())
        channels = {member: channel for member, channel in serving.items() if members is None or member in members}
        messages = self._record(request, channels)
        if isinstance(request, FlushCacheReqInput):
            # A group that flushes at once must not copy KV that a busy group still has.
            self._groups.set_flushing(True)
            self._flush_others()
        if is_under_load(request):
            return {member for member, channel in channels.items() if self._send_under_load(channel, request)}
        return self._send(request, channels, messages)

    def _record(self, request: Any, channels: Mapping[GroupEpoch, Channel]) -> Mapping[GroupEpoch, Any]:
        """Note a request that is about to be sent, and return each group's message. Raises HTTPException."""
        if isinstance(request, NO_REPLY_REQUESTS):
            self._is_paused = isinstance(request, PauseGenerationReqInput)
        elif not isinstance(request, _NEED_NO_REPLAY):
            raise HTTPException(501, f"{type(request).__name__} is not served without sglang_kevlar.weights")
        return dict.fromkeys(channels, request)

    def _send(
        self, request: Any, channels: Mapping[GroupEpoch, Channel], messages: Mapping[GroupEpoch, Any]
    ) -> set[GroupEpoch]:
        return {member for member, channel in channels.items() if self._groups.send(channel, messages[member])}

    async def flush_under_load(self) -> str | None:
        """Flush the KV of all groups and shadows while requests are running; those requests recompute their KV.

        Returns the reason for a failure, or None. External workers share no KV with our groups, and keep their caches.
        """
        problem = None
        for attempt in range(FLUSH_ATTEMPTS):
            await asyncio.sleep(FLUSH_RETRY_S if attempt else 0)
            flush = FlushCacheReqInput(rid=_UNDER_LOAD)
            try:
                replies = await self._communicators[FlushCacheReqOutput](flush)
            finally:
                for channel in self._up_to_date().values():
                    self.continue_pipeline(channel)
            problem = next((messages_api.error_message(each) for each in replies if not each.success), None)
            if problem is None:
                break
        return problem

    def _send_under_load(self, channel: Channel, flush: FlushCacheReqInput) -> bool:
        """SGLang flushes only when idle, or paused with its requests retracted. All three messages are sent together,
        so neither an admin call nor a crash of this frontend can leave a group paused."""
        if is_pipeline := self._is_pipeline(channel):
            flush = FlushCacheReqInput(rid=flush.rid, timeout_s=PIPELINE_FLUSH_S)
        then = [] if self.paused or is_pipeline else [_CONTINUE]
        return all(self._groups.send(channel, message) for message in (_RETRACT, flush, *then))

    def _is_pipeline(self, channel: Channel) -> bool:
        layout = channel.lifecycle.reduced_layout
        return (self._pp_size if layout is None else layout.pp_size) > 1

    def continue_pipeline(self, channel: Channel) -> None:
        """Unpause a pipeline after a flush under load. A pipeline flushes only after its stages have voted, so it is
        unpaused once it has replied, or when the next frontend connects to it."""
        if self._is_pipeline(channel) and not self.paused and channel.refusal(_CONTINUE) is None:
            self._groups.send(channel, _CONTINUE)

    def send_without_reply(self, request: Any) -> None:
        """Send a request that does not affect outputs to the groups that accept it from this frontend."""
        self.check(request, ())
        for channel in self._up_to_date().values():
            if channel.refusal(request) is None:
                self._groups.send(channel, request)

    def applied(self, request: Any, member: GroupEpoch) -> None:
        """Called when a group has replied that ``request`` has succeeded."""
        self._volatile.applied(request, member)

    def ended(self, request: Any) -> None:
        """Called when the wait for the replies to an attempt is over."""
        if isinstance(request, FlushCacheReqInput):
            self._groups.set_flushing(False)

    def finished(self, request: Any, replies: Collection[Any]) -> None:
        """Called after `ended` if a group that got the request is alive, so that no further attempt follows."""
        if loss := self._volatile.describe_loss(request, self._alive()):
            logger.warning("%s covers only some worker groups: %s", type(request).__name__, loss)
            for reply in replies:
                messages_api.append_note(reply, loss)
        self._volatile.finished(request)

    def _flush_others(self) -> None:
        """Flush the stored KV of groups that are not serving, because it outlives their processes."""
        # A group that has just caught up adopts KV when it gets its first plan, so the plan must precede the flush.
        self._groups.notify_hooks()
        self._flush_stored_kv({group for group, _ in self._up_to_date()})

    def answer(self, member: GroupEpoch, reply: Any) -> bool:
        """Handle a group's reply. Returns False if it does not belong to a control request of this class."""
        refused = isinstance(reply, RefusedReqOutput)
        communicator = self._communicator_for(reply.request) if refused else self._communicators.get(type(reply))
        asked = self._replaying.get(member, communicator)
        if asked is None and not refused:
            return False
        if (reply := self._parts.add(member, asked, reply)) is None:
            return True
        if isinstance(asked, GroupCommunicator):
            asked.on_answer(member, reply)
        elif asked is None:
            logger.error(
                "worker group %d rejected a control request that has no waiting caller: %s", member[0], reply.message
            )
        elif not asked.done():
            asked.set_result(reply)
        return True

    def _communicator_for(self, request: str) -> GroupCommunicator | None:
        """The communicator that awaits replies to a request of this type, or None."""
        waiting = (one for one in self._communicators.values() if type(one.in_progress).__name__ == request)
        return next(waiting, None)

    def group_lost(self, member: GroupEpoch) -> None:
        flush = self._communicators.get(FlushCacheReqOutput)
        if flush is not None and flush.awaits(member):
            self._flush_others()
        for communicator in self._communicators.values():
            communicator.on_group_lost(member)
        self._parts.group_lost(member)

    def awaits(self, member: GroupEpoch) -> bool:
        """Whether a reply from this group is outstanding."""
        return any(communicator.awaits(member) for communicator in self._communicators.values())

    async def prepare(self, channel: Channel) -> str | None:
        """Bring a new group up to date. Returns None, or why the group must not serve (`prepare_group` in
        `core.interfaces`)."""
        channel.lifecycle.weights = AT_START
        return None

    def disagree(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> bool:
        """Called when a request failed on some groups and succeeded on others. Returns whether the former are
        restarted."""
        return False

    def none_succeeded(
        self, request: Any, name: str, failed: dict[GroupEpoch, str], timed_out: Collection[GroupEpoch] = ()
    ) -> None:
        """Called when the request is not known to have succeeded on any group.

        ``timed_out``: the groups in ``failed`` that have not replied.
        """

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
