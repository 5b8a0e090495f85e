"""Sends a control request to all groups, and collects one reply from each within a deadline.

A call survives a crash as a request does. While no group serves, it waits. If the groups that got it crash, it is sent
again: to any group if it is cleared of blame, and otherwise once more to the same group, after its restart. So a bad
update takes down one group at most.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, Protocol

from fastapi import HTTPException
from sglang.srt.managers.io_struct import CheckWeightsReqOutput

from sglang_kevlar.core import clock
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.worker.messages import RefusedReqOutput

logger = logging.getLogger(__name__)

GroupEpoch = tuple[int, int]


class DpRankReplies:
    """Merges the replies of a group's DP ranks (``--attn-dp-size``). The group succeeded only if all ranks did."""

    def __init__(self, parts: int) -> None:
        self._parts = parts
        self._replies: dict[tuple[GroupEpoch, object], list[Any]] = {}

    def add(self, member: GroupEpoch, asked: object, reply: Any) -> Any | None:
        """Add one rank's reply to the caller ``asked``. Returns the group's reply once all ranks have replied, else
        None.

        If a rank failed, its reply is the group's.
        """
        replies = self._replies.setdefault((member, asked), [])
        replies.append(reply)
        if len(replies) < self._parts:
            return None
        del self._replies[member, asked]
        return next((each for each in replies if not messages_api.succeeded(each)), replies[0])

    def group_lost(self, member: GroupEpoch) -> None:
        self._replies = {key: replies for key, replies in self._replies.items() if key[0] != member}


class RefusedCallError(HTTPException):
    """A control call was rejected and has changed nothing. Some SGLang endpoints send the message to the client."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(400, f"{name}: {reason}")

    def __str__(self) -> str:
        return str(self.detail)


class GroupLostError(HTTPException):
    """Groups crashed before they replied, and the request is not sent again. It may or may not be the cause."""

    def __init__(self, name: str, lost: Collection[GroupEpoch], attempts: int) -> None:
        super().__init__(
            500,
            f"{name}: worker group {_ids(lost)} was lost while handling this request (attempt {attempts}), which is "
            "not sent to any group again",
        )


def _ids(members: Collection[GroupEpoch]) -> str:
    return ", ".join(str(group) for group, _ in sorted(members))


@dataclass(eq=False)
class ControlCall:
    """A control request, from its arrival until its last attempt."""

    name: str
    request: Any
    #: when its present wait for a group began (monotonic time)
    waits_since: float
    #: the groups that it may have crashed; no other group gets it until it has succeeded on one of these
    suspected_in: frozenset[int] = frozenset()
    attempts: int = 0
    #: whether its caller has left, so that it waits for no group
    is_abandoned: bool = False


@dataclass
class _Attempt:
    #: of the groups that are still alive
    replies: dict[GroupEpoch, Any] = field(default_factory=dict)
    timed_out: list[GroupEpoch] = field(default_factory=list)
    #: when each group got the request (monotonic time)
    sent_at: dict[GroupEpoch, float] = field(default_factory=dict)


class Broadcaster(Protocol):
    """What a `GroupCommunicator` needs of `ControlRequests`, which documents the methods."""

    timeout: float

    async def hold(self, call: ControlCall) -> None: ...

    async def ready(self, name: str, request: Any) -> None: ...

    def turns(self, request: Any, first_of: Collection[int] = ()) -> list[Collection[GroupEpoch]]: ...

    def is_cleared(self, member: GroupEpoch, sent_at: float) -> bool: ...

    def may_repeat(self, call: ControlCall, is_cleared: bool) -> bool: ...

    def broadcast(self, request: Any, members: Collection[GroupEpoch] | None = None) -> set[GroupEpoch]: ...

    def applied(self, request: Any, member: GroupEpoch) -> None: ...

    def ended(self, request: Any) -> None: ...

    def finished(self, request: Any, replies: Collection[Any]) -> None: ...

    def disagree(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> bool: ...

    def none_succeeded(
        self, request: Any, name: str, failed: dict[GroupEpoch, str], timed_out: Collection[GroupEpoch] = ()
    ) -> None: ...


class GroupCommunicator:
    """Replaces SGLang's FanOutCommunicator, which counts anonymous replies and has no timeout.

    Expects one reply from every group that is serving when the request is sent. While another group replies, it does
    not wait for one that crashes, because `weights.update_log` brings that group up to date before it serves again.

    An attempt is sent in waves. If it fails in one wave, or crashes a group, the groups of later waves do not get it.
    """

    def __init__(self, name: str, control: Broadcaster) -> None:
        """``name`` appears in errors. ``control`` selects the groups, sends to them, and handles those that fail."""
        self._name = name
        self._control = control
        self._lock = asyncio.Lock()
        #: the request whose replies are outstanding, or None
        self.in_progress: Any = None
        self._expected: set[GroupEpoch] = set()
        self._replies: dict[GroupEpoch, Any] = {}
        #: Each group's outstanding replies to requests that timed out. They must not count for the next request.
        self._late_replies: Counter[GroupEpoch] = Counter()
        self._changed = asyncio.Event()
        #: when the last attempt of any call ended (monotonic time)
        self._ended_at = 0.0

    @property
    def is_busy(self) -> bool:
        """Whether a request waits to be sent, or for its replies."""
        return self._lock.locked()

    def set_fan_out(self, fan_out: int) -> None:
        """Does nothing. SGLang passes its number of schedulers; here the request goes to all serving groups."""

    async def __call__(self, request: Any) -> list[Any]:
        """Send the request and return the replies. Failures come first, because some SGLang callers read only the
        first.

        Raises HTTPException: 503 if no group serves in time, `GroupLostError`, and 504 with the ids of the groups that
        timed out.
        """
        call = ControlCall(self._name, request, clock.monotonic())
        # Shielded: the replies must be compared even if the caller is cancelled.
        task = asyncio.ensure_future(self._ask(call))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        try:
            return await asyncio.shield(task)
        finally:
            call.is_abandoned = True

    async def _ask(self, call: ControlCall) -> list[Any]:
        control, request = self._control, call.request
        async with self._lock:
            while True:
                call.waits_since = max(call.waits_since, self._ended_at)
                await control.hold(call)
                await control.ready(self._name, request)
                if not (turns := control.turns(request, call.suspected_in)):
                    continue  # the groups were lost meanwhile
                call.attempts += 1
                attempt = await self._attempt(request, turns)
                # There is no await from here on, so the result is settled before other tasks run.
                if attempt.replies or attempt.timed_out:
                    control.finished(request, attempt.replies.values())
                    return self._result(request, attempt.replies, attempt.timed_out)
                control.none_succeeded(request, self._name, {})
                self._plan_repetition(call, attempt.sent_at)

    async def _attempt(self, request: Any, turns: list[Collection[GroupEpoch]]) -> _Attempt:
        attempt = _Attempt()
        self._replies = {}
        self.in_progress = request
        try:
            async with asyncio.timeout(self._control.timeout):
                for members in turns:
                    now = clock.monotonic()
                    sent = self._control.broadcast(request, members)
                    attempt.sent_at |= dict.fromkeys(sent, now)
                    self._expected |= sent
                    while not self._expected <= self._replies.keys():
                        self._changed.clear()
                        await self._changed.wait()
                    if not self._expected or not all(map(messages_api.succeeded, self._replies.values())):
                        break
        except TimeoutError:
            pass
        finally:
            self.in_progress = None
            self._ended_at = clock.monotonic()
            expected, self._expected = self._expected, set()
            attempt.timed_out = sorted(expected - self._replies.keys())
            self._late_replies.update(attempt.timed_out)
            self._control.ended(request)
        attempt.replies = {member: self._replies[member] for member in sorted(expected) if member in self._replies}
        return attempt

    def _plan_repetition(self, call: ControlCall, lost: dict[GroupEpoch, float]) -> None:
        """All groups that got the request are lost. Raises GroupLostError if it must not be sent again."""
        crashed = {member for member, sent_at in lost.items() if not self._control.is_cleared(member, sent_at)}
        has_crashed_twice = bool(crashed and call.suspected_in)
        if has_crashed_twice or not self._control.may_repeat(call, is_cleared=not crashed):
            raise GroupLostError(self._name, lost, call.attempts)
        call.suspected_in |= {group for group, _ in crashed}
        where = "there after the restart, because it may be the cause" if call.suspected_in else "to any group"
        logger.warning("%s: worker group %s was lost; the request is sent again %s", self._name, _ids(lost), where)

    def _result(self, request: Any, replies: dict[GroupEpoch, Any], timed_out: list[GroupEpoch]) -> list[Any]:
        """Compare the replies of the surviving groups. ``timed_out``: those that did not reply in time."""
        succeeded = {member: reply for member, reply in replies.items() if messages_api.succeeded(reply)}
        failed = {member: reply for member, reply in replies.items() if member not in succeeded}
        why = {member: messages_api.error_message(reply) for member, reply in failed.items()}
        within = f"within {self._control.timeout:g} s"
        # A group that timed out counts as failed, because its late reply is never compared with the others.
        why |= dict.fromkeys(timed_out, f"no answer {within}")
        if not succeeded:
            self._control.none_succeeded(request, self._name, why, timed_out)
        elif why and self._control.disagree(request, self._name, why):
            note = "; ".join(
                f"worker group {group} failed and is restarting: {reason}" for (group, _), reason in why.items()
            )
            messages_api.append_note(next(iter(succeeded.values())), note)
            return [*succeeded.values()]
        if timed_out:
            raise HTTPException(504, f"{self._name}: worker group {_ids(timed_out)} did not reply {within}")
        if refused := [why[member] for member, reply in failed.items() if isinstance(reply, RefusedReqOutput)]:
            # SGLang's callers cannot handle a `RefusedReqOutput`, so they get an exception.
            raise RefusedCallError(self._name, refused[0])
        return _as_one_engine([*failed.values(), *succeeded.values()])

    def on_answer(self, member: GroupEpoch, reply: Any) -> None:
        if self._late_replies[member]:
            self._late_replies[member] -= 1
        elif member in self._expected:
            self._replies[member] = reply
            if messages_api.succeeded(reply):
                self._control.applied(self.in_progress, member)
            self._changed.set()

    def awaits(self, member: GroupEpoch) -> bool:
        return self._late_replies[member] > 0 or (member in self._expected and member not in self._replies)

    def on_group_lost(self, member: GroupEpoch) -> None:
        self._expected.discard(member)
        self._late_replies.pop(member, None)
        self._changed.set()


def _as_one_engine(replies: list[Any]) -> list[Any]:
    """SGLang hashes the checksums of all replies into one. So groups that agree count once, and groups whose weights
    differ still give a checksum that matches no model."""
    agree = isinstance(replies[0], CheckWeightsReqOutput) and all(reply == replies[0] for reply in replies)
    return replies[:1] if agree else replies
