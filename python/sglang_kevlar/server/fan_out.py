"""Sends a control request to all groups, and collects one reply from each within a deadline.

A timeout error names the groups that did not reply.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from typing import Any, Protocol

from fastapi import HTTPException
from sglang.srt.managers.io_struct import CheckWeightsReqOutput

from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.worker.messages import RefusedReqOutput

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
    """The canary group crashed before it replied. The request may or may not be the cause."""

    def __init__(self, name: str, groups: str) -> None:
        super().__init__(
            500,
            f"{name}: worker group {groups} was lost while handling this request, which is not sent to the others",
        )


class Broadcaster(Protocol):
    """What a `GroupCommunicator` needs of `ControlRequests`, which documents the methods."""

    timeout: float

    async def ready(self, name: str, request: Any) -> None: ...

    def turns(self, request: Any) -> list[Collection[GroupEpoch]]: ...

    def broadcast(self, request: Any, members: Collection[GroupEpoch] | None = None) -> set[GroupEpoch]: ...

    def applied(self, request: Any, member: GroupEpoch) -> None: ...

    def ended(self, request: Any) -> None: ...

    def disagree(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> bool: ...

    def none_succeeded(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> None: ...


class GroupCommunicator:
    """Replaces SGLang's FanOutCommunicator, which counts anonymous replies and has no timeout.

    Expects one reply from every group that is serving when the request is sent. It does not wait for a group that
    crashes meanwhile, because `weights.update_log` brings that group up to date before it serves again.

    The request is sent in waves. If it fails in one wave, or crashes a group, the groups of later waves never get it.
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

    @property
    def is_busy(self) -> bool:
        """Whether a request waits to be sent, or for its replies."""
        return self._lock.locked()

    def set_fan_out(self, fan_out: int) -> None:
        """Does nothing. SGLang passes its number of schedulers; here the request goes to all serving groups."""

    async def __call__(self, request: Any) -> list[Any]:
        """Send the request and return the replies. Failures come first, because some SGLang callers read only the
        first.

        Raises HTTPException 503 if no group serves or all crash, and 504 with the ids of the groups that timed out.
        """
        # Shielded: the replies must be compared even if the caller is cancelled.
        task = asyncio.ensure_future(self._ask(request))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(task)

    async def _ask(self, request: Any) -> list[Any]:
        async with self._lock:
            await self._control.ready(self._name, request)
            self._replies = {}
            turns = self._control.turns(request)
            if not turns:
                self._control.none_succeeded(request, self._name, {})
                raise HTTPException(503, f"{self._name}: no worker group serves")
            lost: set[GroupEpoch] = set()
            self.in_progress = request
            try:
                async with asyncio.timeout(self._control.timeout):
                    while turns and not lost and all(map(messages_api.succeeded, self._replies.values())):
                        sent = self._control.broadcast(request, turns.pop(0))
                        self._expected |= sent
                        while not self._expected <= self._replies.keys():
                            self._changed.clear()
                            await self._changed.wait()
                        lost = sent - self._expected
            except TimeoutError:
                pass
            finally:
                # There is no await from here to the end of the method, so the result is settled before other tasks run.
                self.in_progress = None
                expected, self._expected = self._expected, set()
                timed_out = sorted(expected - self._replies.keys())
                self._late_replies.update(timed_out)
                self._control.ended(request)
            replies = {member: self._replies[member] for member in sorted(expected) if member in self._replies}
        if lost and turns:
            self._control.none_succeeded(request, self._name, {})
            raise GroupLostError(self._name, ", ".join(str(group) for group, _ in sorted(lost)))
        return self._result(request, replies, timed_out)

    def _result(self, request: Any, replies: dict[GroupEpoch, Any], timed_out: list[GroupEpoch]) -> list[Any]:
        """Compare the replies of the surviving groups. ``timed_out``: those that did not reply in time."""
        succeeded = {member: reply for member, reply in replies.items() if messages_api.succeeded(reply)}
        failed = {member: reply for member, reply in replies.items() if member not in succeeded}
        why = {member: messages_api.error_message(reply) for member, reply in failed.items()}
        within = f"within {self._control.timeout:g} s"
        # A group that timed out counts as failed, because its late reply is never compared with the others.
        why |= dict.fromkeys(timed_out, f"no answer {within}")  # callers match `control_requests.NO_REPLY_MARKER`
        if not succeeded:
            self._control.none_succeeded(request, self._name, why)
        elif why and self._control.disagree(request, self._name, why):
            note = "; ".join(
                f"worker group {group} failed and is restarting: {reason}" for (group, _), reason in why.items()
            )
            messages_api.append_note(next(iter(succeeded.values())), note)
            return [*succeeded.values()]
        if timed_out:
            missing = ", ".join(str(group) for group, _ in timed_out)
            raise HTTPException(504, f"{self._name}: worker group {missing} did not reply {within}")
        if not replies:
            raise HTTPException(503, f"{self._name}: the worker groups were lost before they replied")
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
