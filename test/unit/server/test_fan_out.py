"""Control requests: one reply from each serving group, a deadline, and the names of the groups that did not reply."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest
from fastapi import HTTPException
from sglang.srt.managers.io_struct import CheckWeightsReqOutput

from sglang_kevlar.server.fan_out import GroupCommunicator

A, B = (0, 1), (1, 4)


@dataclass
class Answer:
    success: bool = True
    who: str = ""


class Groups:
    def __init__(self, *members: tuple[int, int], timeout: float = 20.0) -> None:
        self.members = set(members)
        self.sent: list[Any] = []
        self.disagreed: list[tuple[str, set[tuple[int, int]]]] = []
        self.undone: list[Any] = []
        self.over: list[Any] = []
        self.disagreement_ends_them = False
        #: the group that gets a request first; the other groups follow
        self.first: tuple[int, int] | None = None
        self.timeout = timeout
        self.ask = GroupCommunicator("do_it", self)  # type: ignore[arg-type]

    async def hold(self, call: Any) -> None: ...

    def is_cleared(self, member: tuple[int, int], sent_at: float) -> bool:
        return False

    def may_repeat(self, call: Any, is_cleared: bool) -> bool:
        return False

    def finished(self, request: Any, replies: Any) -> None: ...

    async def ready(self, name: str, request: Any) -> None: ...

    def applied(self, request: Any, member: tuple[int, int]) -> None: ...

    def ended(self, request: Any) -> None:
        self.over.append(request)

    def turns(self, request: Any, first_of: Any) -> list[Any]:
        if self.first is None:
            return [self.members] if self.members else []
        return [[self.first], self.members - {self.first}]

    def broadcast(self, request: Any, members: Any) -> set[tuple[int, int]]:
        self.sent.append(request)
        return set(members) & self.members

    def disagree(self, request: Any, name: str, failed: dict[tuple[int, int], str]) -> bool:
        self.disagreed.append((name, set(failed)))
        return self.disagreement_ends_them

    def none_succeeded(self, request: Any, name: str, failed: dict[tuple[int, int], str], timed_out: Any = ()) -> None:
        self.undone.append((request, set(failed)))

    async def call(self, request: Any, *answers: tuple[tuple[int, int], Any]) -> list[Any]:
        sent = len(self.sent)
        call = asyncio.ensure_future(self.ask(request))
        while len(self.sent) == sent:
            await asyncio.sleep(0)
        for member, answer in answers:
            self.ask.on_answer(member, answer)
        return await call


async def test_one_reply_from_each_group_in_group_order():
    groups = Groups(B, A)
    answers = await groups.call("x", (B, Answer(who="b")), (A, Answer(who="a")))
    assert [answer.who for answer in answers] == ["a", "b"]
    assert groups.sent == groups.over == ["x"] and not groups.disagreed and not groups.undone


async def test_checksums_count_once_only_if_all_groups_agree():
    one, same, other = (CheckWeightsReqOutput(success=True, message="", payload=[each]) for each in "aab")
    assert await Groups(A, B).call("x", (A, one), (B, same)) == [one]
    assert await Groups(A, B).call("x", (A, one), (B, other)) == [one, other]


async def test_timeout_error_names_the_group_that_did_not_reply():
    groups = Groups(A, B, timeout=0.05)
    with pytest.raises(HTTPException) as raised:
        await groups.call("x", (A, Answer()))
    assert raised.value.status_code == 504
    assert "group 1 did not reply" in raised.value.detail and groups.over == ["x"]
    # Group A applied the request, so the state of the silent group B is now unknown.
    assert groups.disagreed == [("do_it", {B})]


async def test_a_late_reply_does_not_count_for_the_next_request():
    groups = Groups(A, B, timeout=0.05)
    with pytest.raises(HTTPException):
        await groups.call("x", (A, Answer()))
    groups.ask._timeout = 20.0
    answers = await groups.call("y", (B, Answer(who="to x")), (A, Answer(who="a")), (B, Answer(who="b")))
    assert [answer.who for answer in answers] == ["a", "b"]


async def test_replies_are_compared_even_if_the_caller_is_cancelled():
    groups = Groups(A, B)
    call = asyncio.ensure_future(groups.ask("x"))
    await asyncio.sleep(0.01)
    call.cancel()
    await asyncio.sleep(0.01)
    groups.ask.on_answer(A, Answer(who="to x"))
    groups.ask.on_answer(B, Answer(success=False))
    await asyncio.sleep(0.01)
    assert groups.disagreed == [("do_it", {B})]
    answers = await groups.call("y", (A, Answer(who="to y")), (B, Answer(who="to y")))
    assert [answer.who for answer in answers] == ["to y", "to y"]


async def test_the_reply_of_a_group_that_is_lost_afterwards_does_not_count():
    groups = Groups(A, B)
    call = asyncio.ensure_future(groups.ask("x"))
    while not groups.sent:
        await asyncio.sleep(0)
    groups.ask.on_answer(B, Answer(success=False))
    groups.ask.on_group_lost(B)
    groups.ask.on_answer(A, Answer(who="a"))
    assert [answer.who for answer in await call] == ["a"]
    assert not groups.disagreed


async def test_a_call_that_cannot_be_repeated_fails_when_all_groups_are_lost():
    groups = Groups(A)
    call = asyncio.ensure_future(groups.ask("x"))
    while not groups.sent:
        await asyncio.sleep(0)
    groups.ask.on_group_lost(A)
    with pytest.raises(HTTPException) as raised:
        await call
    assert raised.value.status_code == 500 and "lost" in raised.value.detail
    assert groups.undone == [("x", set())]  # or the fatal request would be replayed to each new group


async def test_replies_from_unexpected_groups_are_ignored():
    groups = Groups(A)
    groups.ask.on_answer(A, Answer(who="early"))
    (answer,) = await groups.call("x", ((0, 2), Answer(who="other epoch")), (A, Answer(who="a")))
    assert answer.who == "a"


@dataclass
class ReplyWithMessage(Answer):
    message: str = "fine"


async def test_the_call_succeeds_if_the_failed_groups_are_restarted():
    groups = Groups(A, B, timeout=0.05)
    groups.disagreement_ends_them = True
    (answer,) = await groups.call("x", (A, ReplyWithMessage()), (B, ReplyWithMessage(success=False, message="no disk")))
    assert answer.success and answer.message == "fine (worker group 1 failed and is restarting: no disk)"
    (answer,) = await groups.call("y", (B, ReplyWithMessage()))
    assert answer.success and "worker group 0 failed and is restarting: no answer within" in answer.message
    assert groups.disagreed == [("do_it", {B}), ("do_it", {A})] and not groups.undone


async def test_a_failure_and_a_timeout_count_as_no_group_succeeding():
    groups = Groups(A, B, timeout=0.05)
    with pytest.raises(HTTPException) as raised:
        await groups.call("x", (A, Answer(success=False)))
    assert raised.value.status_code == 504
    assert not groups.disagreed and groups.undone == [("x", {A, B})]


async def test_concurrent_calls_are_serialized():
    groups = Groups(A)
    first, second = asyncio.ensure_future(groups.ask("1")), asyncio.ensure_future(groups.ask("2"))
    await asyncio.sleep(0.01)
    assert groups.sent == ["1"]
    groups.ask.on_answer(A, Answer(who="one"))
    assert (await first)[0].who == "one"
    await asyncio.sleep(0)
    assert groups.sent == ["1", "2"]
    groups.ask.on_answer(A, Answer(who="two"))
    assert (await second)[0].who == "two"
