"""Sends a control request to all groups, and collects one answer from each within a deadline.

If a group does not answer in time, the error names it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from typing import Any, Protocol

from fastapi import HTTPException

from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.worker.messages import RefusedReqOutput

GroupEpoch = tuple[int, int]


class DpRankReplies:
    """Makes one answer of those of a group's parts (``--attn-dp-size``). It did only what all of them did."""

    def __init__(self, parts: int) -> None:
        self._parts = parts
        self._answers: dict[tuple[GroupEpoch, object], list[Any]] = {}

    def add(self, member: GroupEpoch, asked: object, answer: Any) -> Any | None:
        """The group's answer to whoever ``asked``, once the last part has given its own. It is that of a part that
        failed, if one did."""
        answers = self._answers.setdefault((member, asked), [])
        answers.append(answer)
        if len(answers) < self._parts:
            return None
        del self._answers[member, asked]
        return next((each for each in answers if not messages_api.succeeded(each)), answers[0])

    def group_lost(self, member: GroupEpoch) -> None:
        self._answers = {key: answers for key, answers in self._answers.items() if key[0] != member}


class RefusedCallError(HTTPException):
    """A control call that cannot be followed, and has changed nothing. Some of upstream's endpoints send its text."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(400, f"{name}: {reason}")

    def __str__(self) -> str:
        return str(self.detail)


class GroupLostError(HTTPException):
    """The first group that got a request was lost before it answered. It may have been chance, or the request."""

    def __init__(self, name: str, groups: str) -> None:
        super().__init__(500, f"{name}: worker group {groups} was lost while it did this; no other is asked")


class Broadcaster(Protocol):
    """What a `GroupCommunicator` needs of `ControlRequests`, which documents the methods."""

    timeout: float

    async def ready(self, name: str, request: Any) -> None: ...

    def turns(self, request: Any) -> list[Collection[GroupEpoch]]: ...

    def broadcast(self, request: Any, members: Collection[GroupEpoch] | None = None) -> set[GroupEpoch]: ...

    def ended(self, request: Any) -> None: ...

    def disagree(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> bool: ...

    def nobody_did(self, request: Any, name: str, failed: dict[GroupEpoch, str]) -> None: ...


class GroupCommunicator:
    """Stands in for upstream's FanOutCommunicator, which counts anonymous answers and waits for ever.

    It expects one answer from every group that serves when the request is sent. It does not wait for a group that is
    lost meanwhile, because `weights.update_log` brings that group up to date before it serves again.

    The groups are asked in turns. If the request fails in one turn, or ends a group, the groups of later turns never
    get it.
    """

    def __init__(self, name: str, control: Broadcaster) -> None:
        """``control`` says which groups to ask, sends to them, and deals with those that fail."""
        self._name = name
        self._control = control
        self._one_at_a_time = asyncio.Lock()
        #: the request that was sent and that not all groups have answered yet
        self.under_way: Any = None
        self._expected: set[GroupEpoch] = set()
        self._answers: dict[GroupEpoch, Any] = {}
        #: How many late answers each group still owes to earlier requests. They must not count for the next request.
        self._owed: Counter[GroupEpoch] = Counter()
        self._changed = asyncio.Event()

    def set_fan_out(self, fan_out: int) -> None:
        """Does nothing. Upstream calls this with a number of schedulers; here all groups that serve are asked."""

    async def __call__(self, request: Any) -> list[Any]:
        """The groups' answers. Failures come first, because some of upstream's callers read only the first answer.

        Raises HTTPException 503 when no group serves or all are lost, and 504 with the names of groups that did not
        answer.
        """
        # Shielded: if the caller leaves, the answers still have to be compared.
        asking = asyncio.ensure_future(self._ask(request))
        asking.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(asking)

    async def _ask(self, request: Any) -> list[Any]:
        async with self._one_at_a_time:
            await self._control.ready(self._name, request)
            self._answers = {}
            turns = self._control.turns(request)
            if not turns:
                self._control.nobody_did(request, self._name, {})
                raise HTTPException(503, f"{self._name}: no worker group serves")
            lost: set[GroupEpoch] = set()
            self.under_way = request
            try:
                async with asyncio.timeout(self._control.timeout):
                    while turns and not lost and all(map(messages_api.succeeded, self._answers.values())):
                        sent = self._control.broadcast(request, turns.pop(0))
                        self._expected |= sent
                        while not self._expected <= self._answers.keys():
                            self._changed.clear()
                            await self._changed.wait()
                        lost = sent - self._expected
            except TimeoutError:
                pass
            finally:
                # There is no await from here to the end of the method, so the result is settled before other tasks run.
                self.under_way = None
                expected, self._expected = self._expected, set()
                silent = sorted(expected - self._answers.keys())
                self._owed.update(silent)
                self._control.ended(request)
            answers = {member: self._answers[member] for member in sorted(expected) if member in self._answers}
        if lost and turns:
            self._control.nobody_did(request, self._name, {})
            raise GroupLostError(self._name, ", ".join(str(group) for group, _ in sorted(lost)))
        return self._result(request, answers, silent)

    def _result(self, request: Any, answers: dict[GroupEpoch, Any], silent: list[GroupEpoch]) -> list[Any]:
        """Compare what the groups that are left answered. ``silent`` are those that did not answer in time."""
        did = {member: answer for member, answer in answers.items() if messages_api.succeeded(answer)}
        failed = [answer for member, answer in answers.items() if member not in did]
        why = {member: messages_api.error_message(answer) for member, answer in answers.items() if member not in did}
        within = f"within {self._control.timeout:g} s"
        # A silent group counts as failed, because nobody will compare its late answer with the others.
        why |= dict.fromkeys(silent, f"no answer {within}")
        if not did:
            self._control.nobody_did(request, self._name, why)
        elif why and self._control.disagree(request, self._name, why):
            said = "; ".join(
                f"worker group {group} failed and starts again: {reason}" for (group, _), reason in why.items()
            )
            return _noted([*did.values()], said)
        if silent:
            missing = ", ".join(str(group) for group, _ in silent)
            raise HTTPException(
                504, f"{self._name}: worker group {missing} did not answer within {self._control.timeout:g} s"
            )
        if not answers:
            raise HTTPException(503, f"{self._name}: the worker groups were lost before they answered")
        if refused := [messages_api.error_message(answer) for answer in failed if isinstance(answer, RefusedReqOutput)]:
            # Upstream's callers cannot handle a `RefusedReqOutput`, so they get an exception.
            raise RefusedCallError(self._name, refused[0])
        return [*failed, *did.values()]

    def on_answer(self, member: GroupEpoch, answer: Any) -> None:
        if self._owed[member]:
            self._owed[member] -= 1
        elif member in self._expected:
            self._answers[member] = answer
            self._changed.set()

    def awaits(self, member: GroupEpoch) -> bool:
        return self._owed[member] > 0 or (member in self._expected and member not in self._answers)

    def on_group_lost(self, member: GroupEpoch) -> None:
        self._expected.discard(member)
        self._owed.pop(member, None)
        self._changed.set()


def _noted(answers: list[Any], note: str) -> list[Any]:
    for answer in answers[:1]:
        messages_api.append_note(answer, note)
    return answers
