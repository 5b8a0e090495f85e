"""Relay mode knows a prompt's length only from a worker's refusal. The workers here are scripted."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from kevlar_testing.fakes.relay_world import Router, counting, eventually, respond_with, router, tokens_of, worker
from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write
from sglang_kevlar.core.faults import FaultKind
from sglang_kevlar.router.workers import faults

pytestmark = pytest.mark.io

LARGE, SMALL = {"max_req_input_len": 7994}, {"max_req_input_len": 1994}
FLAGS = {"policy": "round_robin"}
#: ``_validate_one_request`` in SGLang's managers/tokenizer_manager.py
PROMPT_TOO_LONG = "Input length ({} tokens) exceeds the maximum allowed length (1994 tokens)."
TOTAL_TOO_LONG = (
    "Requested token count exceeds the model's maximum context length. You requested a total of {} tokens: "
    "{} tokens from the input messages and {} tokens for the completion."
)


def refusing(message: str):
    return respond_with(400, json.dumps({"error": {"message": message}}).encode())


async def remove_first_worker(front: Router) -> None:
    first, *_ = (await front.ask("/workers", method="GET")).json()["workers"]
    await front.ask(f"/workers/{first['id']}", method="DELETE")


def chat(max_tokens: int) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": "hello"}], "max_tokens": max_tokens}


@pytest.mark.parametrize(
    ("message", "lengths"),
    [
        (PROMPT_TOO_LONG.format(3000), (3000, 0)),
        (TOTAL_TOO_LONG.format(2100, 100, 2000), (100, 2000)),
        ("The input (3000 tokens) is longer than the model's context length (2000 tokens).", (3000, 0)),
        ("max_completion_tokens is too large: 4000.This model supports at most 2000 completion tokens.", (0, 0)),
    ],
)
def test_each_of_sglangs_refusals_of_a_length_is_read(message, lengths):
    fault = faults.of_status(400, message)
    assert fault.kind is FaultKind.TOO_LONG and (fault.prompt_tokens, fault.max_new_tokens) == lengths


async def test_a_prompt_that_is_longer_than_its_estimate_goes_to_the_large_worker_or_waits_for_it():
    async with (
        worker(respond_with(200), **LARGE) as large,
        worker(refusing(PROMPT_TOO_LONG.format(3000)), **SMALL) as small,
        router(large, small, **FLAGS) as front,
    ):
        assert [(await front.ask("/v1/chat/completions", chat(5))).status for _ in range(4)] == [200] * 4
        assert any(b"hello" in asked.body for asked in small.asked)
        await front.ask("/kevlar/groups/0/drain")
        response = front.begin("/v1/chat/completions", chat(5))
        await eventually(lambda: front.relay.held)
        await front.ask("/kevlar/groups/0/undrain")
        assert (await response.end()).status == 200


async def test_a_prompt_that_fits_no_worker_gets_the_refusal_of_the_largest():
    async with (
        worker(refusing("maximum context length is 8000"), **LARGE) as large,
        worker(refusing(PROMPT_TOO_LONG.format(9000)), **SMALL) as small,
        router(large, small, **FLAGS) as front,
    ):
        for _ in range(2):
            response = await front.ask("/v1/chat/completions", chat(5))
            assert response.status == 400 and b"8000" in response.body


@pytest.mark.parametrize("obeys", [True, False])
async def test_without_the_large_worker_a_large_max_tokens_is_lowered_once_and_marked(obeys):
    limits: list[int] = []

    async def respond(asked: ReceivedRequest, write: Write) -> None:
        if b"hello" not in asked.body:
            return await respond_with(404)(asked, write)
        limits.append(json.loads(asked.body)["max_tokens"])
        if obeys and limits[-1] < 1900:
            return await respond_with(200, b'{"choices":[{"finish_reason":"length"}]}')(asked, write)
        await refusing(TOTAL_TOO_LONG.format(4100, 100, 4000))(asked, write)

    async with (
        worker(respond_with(200), **LARGE) as large,
        worker(respond, **SMALL) as small,
        router(large, small, **FLAGS) as front,
    ):
        await remove_first_worker(front)
        await eventually(lambda: front.relay.limits.present.max_req_len == 2000)
        response = await front.ask("/v1/chat/completions", chat(4000))
        assert limits == [4000, 1897] and response.status == (200 if obeys else 400)
        assert not obeys or "2000 tokens" in json.loads(response.body)["kevlar"]["truncated"]


@pytest.mark.parametrize("action", ["drain", "remove"])
@pytest.mark.parametrize("refusal", [PROMPT_TOO_LONG.format(3000), "this worker does not know a field"])
async def test_a_stream_that_the_target_of_a_move_refuses_continues_where_it_was(action, refusal):
    async def stall(write: Write) -> None:
        await asyncio.Event().wait()

    async def first_stalls(asked: ReceivedRequest, write: Write) -> None:
        await (counting(5, stall) if json.loads(asked.body).get("input_ids") == [0] else counting())(asked, write)

    async def refuses_to_generate(asked: ReceivedRequest, write: Write) -> None:
        await (refusing(refusal) if asked.path == "/generate" else counting())(asked, write)

    async with (
        worker(first_stalls, **LARGE) as large,
        worker(refuses_to_generate, **SMALL) as small,
        router(large, small, **FLAGS) as front,
    ):
        body = {"input_ids": [0], "sampling_params": {"max_new_tokens": 20, "temperature": 0}, "stream": True}
        response = front.begin("/generate", body)
        await eventually(lambda: len(tokens_of(response)) == 5)
        await (front.ask("/kevlar/groups/0/drain?grace=0") if action == "drain" else remove_first_worker(front))
        assert tokens_of(await response.end()) == [*range(1, 21)]
        assert sum(asked.path == "/generate" for asked in small.asked) == 1
