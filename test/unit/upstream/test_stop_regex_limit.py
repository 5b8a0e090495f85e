"""A stop expression that takes too long aborts its own request on every rank. Other expressions are unaffected."""

from __future__ import annotations

import signal
import time
from array import array
from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest
import torch.distributed as dist

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.schedule_batch import FINISH_ABORT, Req  # noqa: E402
from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from sglang_kevlar.upstream import slow_requests  # noqa: E402

ORIGINAL = Req._check_str_based_finish


def request(text: str, *expressions: str) -> Req:
    """A request with this output, one token for each character."""
    req = Req.__new__(Req)
    req.rid, req.output_ids, req.decoded_text = "r", array("q", map(ord, text)), ""
    req.tokenizer = SimpleNamespace(decode=lambda tokens: "".join(map(chr, tokens)), encode=lambda text, **_: text)
    req.sampling_params = SamplingParams(stop_regex=[".*"])
    req.sampling_params.normalize(req.tokenizer)
    # Bypass the check of SGLang 1.0, which rejects the worst expressions but does not bound the time.
    req.sampling_params.stop_regex_strs = list(expressions)
    req.finished_reason = req.finished_len = None
    return req


@pytest.mark.parametrize("expression", [r"(\w+\s*)+:", r"(\w|\w\w)+\d", r"(\w*\w*)*\d"])
def test_catastrophic_backtracking_aborts_the_request_with_the_reason(expression: str) -> None:
    req = request("a" * 39, "b+", expression)
    began = time.thread_time()
    assert slow_requests.check_stop_regex(ORIGINAL, req)
    assert time.thread_time() - began < 2
    assert isinstance(req.finished_reason, FINISH_ABORT) and req.finished_reason.status_code == 400
    assert "stop_regex" in req.finished_reason.message and repr(expression) in req.finished_reason.message
    assert req.finished_len == 39
    assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)


@pytest.mark.parametrize(
    ("text", "expression"), [("one two: x", r"\w+:"), ("one", r"\w+:"), ("ab12", r"(?<=b)1\d$"), ("xyx", r"(.)y\1")]
)
def test_ordinary_expressions_match_as_in_sglang(text: str, expression: str) -> None:
    ours, theirs = request(text, expression), request(text, expression)
    assert slow_requests.check_stop_regex(ORIGINAL, ours) == ORIGINAL(theirs)
    reasons = [None if req.finished_reason is None else req.finished_reason.to_json() for req in (ours, theirs)]
    assert reasons[0] == reasons[1] and ours.finished_len == theirs.finished_len


def burn(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


def test_an_unrelated_pause_does_not_abort_the_request() -> None:
    pauses = [2 * slow_requests.STOP_REGEX_LIMIT.per_token_s, 0.0]

    def original(req: Req, _: int) -> bool:
        burn(pauses.pop(0))
        return False

    assert not slow_requests.check_stop_regex(original, request("a", "b"))
    assert not pauses


def test_many_slow_steps_exceed_the_total_limit() -> None:
    req, steps = request("a", "b"), 0

    def original(_: Req, __: int) -> bool:
        burn(0.6 * slow_requests.STOP_REGEX_LIMIT.per_token_s)
        return False

    while not slow_requests.check_stop_regex(original, req):
        steps += 1
    assert 5 < steps < 50


@pytest.mark.parametrize("first", ["too slow", "in time"])
def test_all_ranks_adopt_the_decision_of_the_first(monkeypatch: pytest.MonkeyPatch, first: str) -> None:
    """Covers a rank that met the time limit and a rank that exceeded it."""
    store = dist.HashStore()
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    monkeypatch.setattr(dist, "get_world_size", lambda: 2)
    monkeypatch.setattr(dist.distributed_c10d, "_get_default_store", lambda: store)
    limit = slow_requests.STOP_REGEX_LIMIT.per_token_s
    for number, seconds in enumerate((0.4 * limit, 1.5 * limit)):
        req: Any = request("a" * (number + 1), "b")
        key = f"kevlar/stop_regex/r/{number + 1}"
        store.set(key, first)

        def original(req: Req, _: int, seconds: float = seconds) -> bool:
            burn(seconds)
            req.finished_reason, req.finished_len = "found", 1
            return True

        assert slow_requests.check_stop_regex(original, req)
        assert (req.finished_reason == "found") == (first == "in time")


def test_the_distributed_store_stays_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    store = dist.HashStore()
    monkeypatch.setattr(dist.distributed_c10d, "_get_default_store", lambda: store)
    monkeypatch.setattr(slow_requests, "_decision_keys", deque())
    for number in range(slow_requests._MAX_DECISIONS + 20):
        slow_requests._agree_across_ranks(f"{number}", False)
    assert store.num_keys() == slow_requests._MAX_DECISIONS and store.check(["20"]) and not store.check(["19"])
