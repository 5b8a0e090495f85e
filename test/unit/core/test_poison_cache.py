"""A crashing group names the poison request. That request is refused, and no other request becomes a suspect."""

from __future__ import annotations

import asyncio
import threading
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.actor_world import ARGS, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq, SamplingParams, TokenizedGenerateReqInput, tokenized
from sglang_kevlar.core import digest_cache
from sglang_kevlar.core.group_source import CannotSendError
from sglang_kevlar.core.resume_state import POISON_ERR_TYPE
from sglang_kevlar.server.in_flight import digest_of
from sglang_kevlar.worker.messages import StartedReqOutput


async def end_of(w: World, rid: str) -> None:
    """The group of ``rid`` crashes, and names this request as the cause."""
    attempt = w.attempt(rid)
    channel: Any = w.actor.groups.channels[attempt.group]
    for request in w.actor.dispatcher.in_flight.values():
        channel.put(StartedReqOutput(rid=request.entry.attempt.wire_rid, recomputed_tokens=0))
    said = f"Request {attempt.wire_rid} crashes the scheduler that runs it: ValueError: x"
    reason = {"type": "abort", "status_code": 500, "message": said, "err_type": POISON_ERR_TYPE}
    channel.put(AbortReq(rid=attempt.wire_rid, finished_reason=reason))
    w.lose(attempt.group, attempt.epoch)
    await asyncio.sleep(0.01)


def test_other_requests_resume_at_once_when_the_poison_request_is_known() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        for rid in ("a", "culprit", "b"):
            w.submit(rid, prompt=len(rid))
        await w.ready(1)
        await end_of(w, "culprit")
        assert w.refusals() == {"culprit": "poison"}
        for rid in ("a", "b"):
            entry = w.actor.dispatcher.in_flight[rid].entry
            assert entry.attempt and entry.attempt.group == 1
            assert not any(strike.is_evidence for strike in entry.strikes)
            assert w.actor.journal.attempts_left(entry) == ARGS.max_redirects

    play(script)


@pytest.mark.parametrize("number", [1, 2**70])
def test_repeat_of_a_poison_request_is_refused_without_another_crash(number: int) -> None:
    async def script(w: World) -> None:
        await w.ready(0, 1)
        # SGLang pickles what it sends, so a client may send numbers of any size here.
        w.submit("culprit", prompt=7, sampling_params=SamplingParams(custom_params={"a": number}))
        await end_of(w, "culprit")
        w.submit("again", prompt=7, sampling_params=SamplingParams(custom_params={"a": number}))
        w.submit("other", prompt=8)
        await asyncio.sleep(0.01)
        assert w.refusals() == {"culprit": "poison", "again": "poison"} and w.attempt("other")
        assert "ValueError: x" in w.aborted[-1].finished_reason["message"]
        await asyncio.sleep(digest_cache.TTL_S)
        w.submit("later", prompt=7, sampling_params=SamplingParams(custom_params={"a": number}))
        assert w.attempt("later")

    play(script)


def test_poison_cache_is_bounded_and_evicts_the_oldest(monkeypatch: Any) -> None:
    monkeypatch.setattr(digest_cache, "MAX_ENTRIES", 3)
    known = digest_cache.DigestCache(lambda: 0.0)
    for length in range(1, 5):
        known.add(digest_of(tokenized("r", [1] * length)), str(length))
    digests = [partial(digest_of, tokenized("new", [1] * length)) for length in range(1, 5)]
    assert [known.find(digest) for digest in digests] == [None, "2", "3", "4"]


def test_migrated_request_that_cannot_be_sent_is_a_server_error() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("moved")
        await w.ready(1)
        channel: Any = w.actor.groups.channels[1]

        def refuse(message: Any) -> None:
            if isinstance(message, TokenizedGenerateReqInput):
                raise CannotSendError("too large")

        channel.send = refuse
        w.lose(0)
        await asyncio.sleep(0.01)
        w.submit("new")
        await asyncio.sleep(0.01)
        assert w.refusals() == {"moved": "not_continuable", "new": "invalid"}
        assert [abort.finished_reason["status_code"] for abort in w.aborted] == [500, 400]

    play(script)


def test_poison_request_is_identified_by_its_images() -> None:
    def about(image: int) -> Any:
        feature = threading.Lock()  # cannot be encoded, like what a frontend keeps of images
        return tokenized(
            "r", [1], mm_inputs=SimpleNamespace(mm_items=[SimpleNamespace(pad_values=(image,), f=feature)])
        )

    known = digest_cache.DigestCache(lambda: 0.0)
    known.add(digest_of(about(5)), "told")
    assert [known.find(partial(digest_of, request)) for request in (about(5), about(6), tokenized("r", [1]))] == [
        "told",
        None,
        None,
    ]
