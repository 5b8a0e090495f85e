"""The real tokenizer manager with a real tokenizer and no worker group, so submitted requests are held."""

from __future__ import annotations

import asyncio
import random
import threading
from typing import Any

import fastapi
import pytest

from kevlar_testing.fakes.tokenizer_manager import Client, run, set_context_length, until
from sglang_kevlar.server import preprocessing, tokenizer_threads
from sglang_kevlar.server.large_batches import MAX_SUB_REQUESTS
from sglang_kevlar.server.long_prompts import MAX_CHARS_PER_TOKEN

pytestmark = pytest.mark.gate

WORDS = ["a", "text", "of", "ordinary", "words,", "with", "numbers", "like", "1984", "and", "some", "ünicode."]


def text_of(characters: int, seed: int = 1) -> str:
    chance = random.Random(seed)
    return " ".join(chance.choices(WORDS, k=characters // 3))[:characters]


class Gate:
    """Blocks the tokenizer, and the thread that calls it, until ``opened`` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entered = threading.Event()
        self.opened = threading.Event()
        encode = tokenizer_threads._IdsOnly.encode_batch

        def encode_batch(backend: Any, *args: Any, **kwargs: Any) -> Any:
            self.entered.set()
            assert self.opened.wait(20), "nobody opened it: the event loop stands still"
            return encode(backend, *args, **kwargs)

        monkeypatch.setattr(tokenizer_threads._IdsOnly, "encode_batch", encode_batch)


def test_the_event_loop_stays_responsive_while_4_mb_are_tokenized(manager: Any) -> None:
    set_context_length(manager, 300_000)  # so that the text is not refused by its length alone

    async def test() -> None:
        client = Client(manager, text=text_of(4 << 20))
        await asyncio.sleep(0)
        turns = 0
        while not client.task.done():
            turns += 1
            await asyncio.sleep(0.001)
        assert turns > 50  # tokenizing on the event loop would allow no iteration
        with pytest.raises(ValueError, match=r"\(\d{7} tokens\) (is longer|exceeds)"):
            client.task.result()

    run(manager, test)


def test_a_long_text_gets_the_same_tokens_in_a_thread_as_on_the_loop(manager: Any) -> None:
    text = text_of(50_000)

    async def test() -> None:
        client = Client(manager, text=text, rid="long")
        await until(lambda: "long" in manager.failover.dispatcher.in_flight)
        sent = manager.failover.dispatcher.in_flight["long"].message.input_ids
        assert list(sent) == manager.tokenizer([text])["input_ids"][0]
        await client.leave()

    run(manager, test)


def test_a_short_text_needs_no_thread(manager: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = Gate(monkeypatch)

    async def test() -> None:
        client = Client(manager, text=text_of(tokenizer_threads.LONG_TEXT_CHARS - 1), rid="short")
        await until(lambda: "short" in manager.failover.dispatcher.in_flight)
        await client.leave()

    run(manager, test)
    assert not gate.entered.is_set()


@pytest.mark.parametrize("fields", [{}, {"sampling_params": {"n": 2}}, {"batch": True}])
def test_a_text_that_cannot_fit_is_refused_without_tokenizing(
    manager: Any, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any]
) -> None:
    gate = Gate(monkeypatch)
    text: Any = "x" * (MAX_CHARS_PER_TOKEN * manager.model_config.context_len)
    if fields.pop("batch", False):
        text = [text, "short"]

    async def test() -> None:
        client = Client(manager, text=text, **fields)
        with pytest.raises(ValueError, match=r"\(at least \d+ tokens\) (is longer than|exceeds) the"):
            await client.task
        assert not manager.rid_to_state
        assert not manager.failover.dispatcher.in_flight

    run(manager, test)
    assert not gate.entered.is_set()


def test_a_text_that_turns_out_too_long_gets_sglangs_error_message(manager: Any) -> None:
    text = text_of(200_000)
    tokens = len(manager.tokenizer([text])["input_ids"][0])
    set_context_length(manager, tokens)

    async def test() -> None:
        with pytest.raises(ValueError) as long:
            await Client(manager, text=text).task
        with pytest.raises(ValueError) as upstreams:
            await Client(manager, input_ids=[5] * tokens).task
        assert str(long.value) == str(upstreams.value) and f"({tokens} tokens)" in str(long.value)

    run(manager, test)


def test_a_text_that_cannot_fit_is_truncated_with_auto_truncate(manager: Any) -> None:
    manager.allow_auto_truncate = True
    set_context_length(manager, 100)

    async def test() -> None:
        client = Client(manager, text=text_of(100_000), rid="cut")
        await until(lambda: "cut" in manager.failover.dispatcher.in_flight)
        assert len(manager.failover.dispatcher.in_flight["cut"].message.input_ids) == 99
        await client.leave()

    run(manager, test)


@pytest.mark.parametrize("abort", [{"rid": "long"}, {"abort_all": True}])
@pytest.mark.parametrize("batch", [False, True])
def test_an_abort_ends_a_request_whose_text_is_being_tokenized(
    manager: Any, monkeypatch: pytest.MonkeyPatch, abort: dict[str, Any], batch: bool
) -> None:
    gate = Gate(monkeypatch)

    async def test() -> None:
        text = text_of(tokenizer_threads.LONG_TEXT_CHARS)
        if batch:
            client = Client(manager, text=[text, "short"], rid=["long", "other"])
        else:
            client = Client(manager, text=text, rid="long")
        await until(gate.entered.is_set)
        manager.abort_request(**abort)
        gate.opened.set()
        expected = {"long", "other"} if batch and "abort_all" in abort else {"long"}
        await until(lambda: len(client.outputs) == len(expected))
        assert {output["meta_info"]["id"] for output in client.outputs} == expected
        assert {output["meta_info"]["finish_reason"]["type"] for output in client.outputs} == {"abort"}
        await until(lambda: manager.failover.dispatcher.in_flight.keys() == ({"other"} if batch else set()) - expected)
        await client.leave()
        # abort_all applies only to the requests that existed at that time.
        later = Client(manager, text=text, rid="later")
        await until(lambda: "later" in manager.failover.dispatcher.in_flight)
        await asyncio.sleep(0.01)
        assert not later.outputs
        await later.leave()

    run(manager, test)


def test_text_beyond_the_threads_capacity_is_refused(manager: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = Gate(monkeypatch)
    text = text_of(tokenizer_threads.LONG_TEXT_CHARS)
    monkeypatch.setattr(tokenizer_threads, "MAX_PENDING_CHARS", 2 * len(text))

    async def test() -> None:
        taken = [Client(manager, text=text, rid=f"taken {i}") for i in range(2)]
        await until(gate.entered.is_set)
        refused = Client(manager, text=text)
        with pytest.raises(fastapi.HTTPException) as error:
            await refused.task
        assert error.value.status_code == 503
        assert refused.outcome.failure is not None
        assert refused.outcome.failure.retry_after
        gate.opened.set()
        await until(lambda: len(manager.failover.dispatcher.in_flight) == 2)
        again = Client(manager, text=text, rid="again")
        await until(lambda: "again" in manager.failover.dispatcher.in_flight)
        for client in (*taken, again):
            await client.leave()

    run(manager, test)


@pytest.mark.parametrize("fields", [{"input_ids": [[5]] * 100}, {"text": ["short"] * 100}])
def test_the_event_loop_stays_responsive_within_a_batch(manager: Any, fields: dict[str, Any]) -> None:
    async def test() -> None:
        client = Client(manager, **fields)
        await asyncio.sleep(0)
        turns = 0
        while len(manager.failover.dispatcher.in_flight) < 100:
            assert not client.task.done(), client.task
            turns += 1
            await asyncio.sleep(0)
        assert turns >= 100 / 16  # SGLang prepares and sends the whole batch in one iteration
        await client.leave()

    run(manager, test)


@pytest.mark.parametrize(
    "fields",
    [
        {"text": "a", "sampling_params": {"n": MAX_SUB_REQUESTS + 1}},
        {"text": ["a"] * 12, "sampling_params": [{"n": 10_000}] * 12},
        {"text": ["a"] * (MAX_SUB_REQUESTS + 1)},
        {"input_ids": [[5]] * (MAX_SUB_REQUESTS + 1)},
    ],
)
def test_too_many_sub_requests_are_refused_before_they_are_prepared(manager: Any, fields: dict[str, Any]) -> None:
    async def test() -> None:
        with pytest.raises(ValueError, match=r"makes \d{6}: the most for one request are 100000"):
            await Client(manager, **fields).task
        assert not manager.rid_to_state

    run(manager, test)


def test_a_text_whose_thread_never_returns_gets_504(manager: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = Gate(monkeypatch)
    monkeypatch.setattr(preprocessing, "TIMEOUT_S", 0.05)

    async def test() -> None:
        client = Client(manager, text=text_of(tokenizer_threads.LONG_TEXT_CHARS))
        with pytest.raises(fastapi.HTTPException, match="504: the preprocessing"):
            await client.task
        assert client.outcome.failure.kind == "timeout"
        gate.opened.set()

    run(manager, test)
