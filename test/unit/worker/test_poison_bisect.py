"""A scheduler that crashes with an exception identifies the request that caused it."""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_kevlar.core.resume_state import POISON_ERR_TYPE
from sglang_kevlar.worker import poison_bisect
from sglang_kevlar.worker.batch_limiter import BatchTracker
from sglang_kevlar.worker.poison_bisect import (
    PoisonBisect,
    Req,
    ScheduleBatch,
    forget_requests,
    get_parallel,
    suspects_of,
)


@pytest.fixture(autouse=True)
def one_rank() -> Iterator[None]:
    with get_parallel().override(tp_size=1, pp_size=1, attn_dp_size=1, world_group=None):
        yield


def made_of(message: Any, output: int = 0) -> Req:
    req = Req.__new__(Req)
    req.rid, req.kevlar_message, req.output_ids = message.rid, message, array("q", [7] * output)
    req.finished_reason = None
    return req


class Scheduler:
    """Computes a token for each request in each step, and raises if ``fault`` is true for a running request."""

    enable_unified_memory = False

    def __init__(self, fault: Callable[[Req], bool]) -> None:
        self.fault = fault
        self.sent: list[Any] = []
        self.tried: list[str] = []
        sender = SimpleNamespace
        self.ipc_channels = SimpleNamespace(send_to_tokenizer=Sender(self.sent), send_to_detokenizer=Sender(self.sent))
        self.grammar_manager = sender(grammar_queue=[])
        self.req_to_token_pool = sender(free_slots=[], size=4)
        #: results that wait to be processed, under the name of each release line
        self.inflight_steps = deque[Any]()
        self.request_lists = dict
        self.exposes_kv = True
        self.device_module = sender(synchronize=lambda: None)
        self.running: list[Req] = []
        self.trial: Any = None

    def stop_exposing_kv(self) -> None:
        self.exposes_kv = False

    def loop(self) -> None:
        running = self.running = list[Req]()
        while True:
            messages = self.trial.step()
            for message in messages:
                resume = getattr(message, "resume", None)
                running.append(made_of(message, 0 if resume is None else len(resume.output_ids)))
                self.trial.begin(running[-1])
            if messages:
                self.tried.append(" ".join(message.rid for message in messages))
            assert not self.exposes_kv, "what is computed now must not be found"
            if any(map(self.fault, running)):
                raise ValueError("fault")
            for req in running:
                req.output_ids.append(7)
                self.ipc_channels.send_to_detokenizer.send_output("a token", req)


class Sender:
    def __init__(self, sent: list[Any]) -> None:
        self._sent = sent

    def send_output(self, message: Any, _: Any) -> None:
        self._sent.append(message)


def compute(batch: ScheduleBatch) -> None:
    raise ValueError("fault")


def check(req: Req) -> None:
    raise ValueError("fault")


def error_in(work: Callable[[Any], None], of: Any) -> Exception:
    with pytest.raises(ValueError, match="fault") as caught:
        for last in [of]:  # a leftover loop variable proves nothing
            work(last)
    return caught.value


def batch_of(*requests: Req) -> ScheduleBatch:
    return ScheduleBatch(reqs=list(requests), batch_is_full=False)


def search(scheduler: Scheduler, *requests: Req) -> list[Any]:
    PoisonBisect(scheduler, scheduler.loop).run(error_in(compute, batch_of(*requests)))  # type: ignore[arg-type]
    return scheduler.sent


def test_the_suspects_are_the_request_or_the_batch_in_the_traceback() -> None:
    one, other = made_of(tokenized("one", [1])), made_of(tokenized("other", [1]))
    assert suspects_of(error_in(check, one)) == [one]
    assert suspects_of(error_in(compute, batch_of(one, other))) == [one, other]
    assert suspects_of(ValueError("of nobody")) == []


@pytest.mark.parametrize("tokens", [0, 30])
def test_the_poison_request_is_aborted_and_trial_outputs_are_discarded(tokens: int) -> None:
    requests = [made_of(tokenized(name, [1, 2]), tokens + n) for n, name in enumerate(("a", "b", "bad", "c"))]
    scheduler = Scheduler(lambda req: req.rid == "bad" and len(req.output_ids) >= tokens)
    (abort,) = search(scheduler, *requests)
    assert abort.rid == "bad" and abort.finished_reason["err_type"] == POISON_ERR_TYPE
    assert "ValueError: fault" in abort.finished_reason["message"]
    assert scheduler.tried == ["a b", "bad", "harmless bad"]


def test_the_suspects_are_bisected() -> None:
    requests = [made_of(tokenized(f"{n}", [1, 2])) for n in range(256)]
    scheduler = Scheduler(lambda req: req.rid == "100")
    (abort,) = search(scheduler, *requests)
    assert abort.rid == "100" and len(scheduler.tried) <= 10


def test_no_request_is_blamed_if_all_pass() -> None:
    requests = [made_of(tokenized(name, [1, 2]), 9) for name in "abc"]
    scheduler = Scheduler(lambda req: False)
    assert search(scheduler, *requests) == []
    assert scheduler.tried == ["a b", "c", "a b harmless a", "c harmless c"]


@pytest.mark.parametrize(("error", "is_load"), [("CUDA out of memory.", True), ("another fault", False)])
def test_a_batch_is_too_large_if_memory_ran_out_and_all_its_requests_pass_in_smaller_ones(error, is_load) -> None:
    scheduler, records = Scheduler(lambda req: len(scheduler.running) > 2), []
    scheduler.batches = BatchTracker(records.append)

    def fail(batch: ScheduleBatch) -> None:
        raise ValueError(error)

    with pytest.raises(ValueError, match=error) as caught:
        fail(batch_of(*(made_of(tokenized(name, [1, 2])) for name in "abcdefgh")))
    PoisonBisect(scheduler, scheduler.loop).run(caught.value)
    assert scheduler.tried[:6] == ["a b c d", "a b", "c", "d", "e f", "g"]
    assert [record.is_too_large for record in records] == [True] * is_load and scheduler.sent == []


def test_a_poison_request_that_fails_only_in_a_batch_is_found() -> None:
    scheduler = Scheduler(lambda req: req.rid == "bad" and len(scheduler.running) > 1)
    (abort,) = search(scheduler, made_of(tokenized("bad", [1])), made_of(tokenized("a", [1])))
    assert abort.rid == "bad"


def test_no_request_is_blamed_if_a_harmless_request_fails_too() -> None:
    scheduler = Scheduler(lambda req: True)
    assert search(scheduler, made_of(tokenized("a", [1])), made_of(tokenized("b", [1]))) == []
    assert scheduler.tried == ["a", "harmless a", "a harmless a", "harmless a"]


def test_the_search_stops_at_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(poison_bisect, "SEARCH_TIMEOUT_S", -1.0)
    scheduler = Scheduler(lambda req: True)
    assert search(scheduler, made_of(tokenized("a", [1]))) == [] and scheduler.tried == []


def with_image(rid: str, feature: str | None = "feature") -> Req:
    req = made_of(tokenized(rid, [1], mm_inputs=()))
    item = SimpleNamespace(feature=feature, precomputed_embeddings=None)
    req.multimodal_inputs = SimpleNamespace(mm_items=[item])
    return req


def test_each_trial_has_the_images_of_its_requests() -> None:
    def fault(req: Req) -> bool:
        if (images := req.kevlar_message.mm_inputs) is not None and not req.output_ids:
            assert images.mm_items[0].feature == "feature"
            images.mm_items[0].feature = None  # as upstream does at the end of a request
        return req.rid == "bad"

    (abort,) = search(Scheduler(fault), *map(with_image, ("a", "bad", "b")))
    assert abort.rid == "bad" and "ValueError: fault" in abort.finished_reason["message"]


def test_requests_that_cannot_be_replayed_are_skipped() -> None:
    scheduler = Scheduler(lambda req: True)
    long = made_of(tokenized("a", [1]), poison_bisect._MAX_OUTPUT_TOKENS + 1)
    assert search(scheduler, long, with_image("b", feature=None)) == [] and scheduler.tried == []


def test_an_interrupted_trial_leaves_no_pending_result() -> None:
    """With a pending result, a warm standby could not flush its cache. SGLang's watchdog would then report a hang while
    the standby waits, and the supervisor would end the serving group.
    """
    scheduler = Scheduler(lambda _: False)
    scheduler.inflight_steps.append("of the last pass")
    forget_requests(scheduler)  # type: ignore[arg-type]
    assert not scheduler.inflight_steps
