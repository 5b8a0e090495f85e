"""Which silence of an external worker, or of one of its requests, is a fault. Each poll is one second."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.router.workers.silence import RankLoad, RequestPoll, Verdict, WorkerPoll, WorkerSilence

STREAM, QUEUED, WHOLE = RequestPoll(5, True), RequestPoll(0, True), RequestPoll(0, False)
AN_HOUR = 3600


def rank(timestamp: float, **fields: Any) -> RankLoad:
    return RankLoad(timestamp, **{"num_waiting_uncached_tokens": 0, **fields})


def decoding(second: int, waiting: int = 0, **fields: Any) -> RankLoad:
    queue = {"num_waiting_reqs": waiting, "num_waiting_uncached_tokens": 100 * waiting}
    return rank(second, num_running_reqs=4, num_used_tokens=second, **queue, **fields)


def first_verdict(poll_at: Callable[[int], WorkerPoll], passes_probes: bool = False) -> tuple[int, Verdict] | None:
    silence, probes = WorkerSilence(KevlarArgs(hang_timeout=30, hang_per_ktoken=10)), 0
    for second in range(AN_HOUR):
        probes += passes_probes and silence.needs_probe
        verdict = silence.look(poll_at(second)._replace(probes=probes), second)
        if verdict.loss or verdict.silent:
            return second, verdict
    return None


@pytest.mark.parametrize("sent", [STREAM, QUEUED, WHOLE])
@pytest.mark.parametrize(
    "load",
    [rank, decoding, lambda second: rank(second, num_waiting_reqs=second, num_waiting_uncached_tokens=second)],
    ids=["idle", "decodes-in-vain", "queue-stalls"],
)
def test_worker_whose_loop_turns_without_output_is_lost_after_the_hang_timeout(load, sent: RequestPoll) -> None:
    second, verdict = first_verdict(lambda at: WorkerPoll(1, 0, 20_000, [load(at)], {"a": sent}))
    assert second == 30 and verdict.loss.kind == "hang"


def test_slow_decode_steps_do_not_delay_the_verdict_on_a_stopped_detokenizer() -> None:
    def poll_at(second: int) -> WorkerPoll:
        return WorkerPoll(1, 0, 0, [decoding(second // 5, total_prefill_uncached_tokens=3)], {"a": STREAM})

    second, verdict = first_verdict(poll_at)
    assert second == 30 and verdict.loss


def test_worker_whose_loop_stalls_gets_time_for_its_prompts() -> None:
    second, verdict = first_verdict(lambda at: WorkerPoll(1, 0, 20_000, [rank(0)], {"a": QUEUED}))
    assert second == 30 + 200 and verdict.loss.kind == "hang"


def test_worker_stays_under_watch_when_its_requests_leave_before_the_verdict() -> None:
    second, verdict = first_verdict(lambda at: WorkerPoll(int(at < 15), 0, 0, [rank(at)]))
    assert second == 30 and verdict.loss


def test_worker_stays_under_watch_when_its_queued_probe_makes_a_stream_look_retracted() -> None:
    def poll_at(second: int) -> WorkerPoll:
        if second > 10:  # the stream has migrated
            return WorkerPoll(0, 0, 0, [rank(second)])
        return WorkerPoll(1, 0, 0, [decoding(second, waiting=int(second == 10))], {"a": STREAM})

    second, verdict = first_verdict(poll_at)
    assert second == 10 + 30 and verdict.loss.kind == "hang"
    assert first_verdict(poll_at, passes_probes=True) is None


def chunked_prefill(second: int) -> RankLoad:
    chunk = second // 3
    return rank(chunk, num_running_reqs=1, num_used_tokens=chunk, num_waiting_uncached_tokens=AN_HOUR - chunk)


@pytest.mark.parametrize(
    ("poll_at", "passes_probes"),
    [
        pytest.param(lambda at: WorkerPoll(1, 0, 9, [decoding(at, 2)], {"a": QUEUED}), False, id="queued"),
        pytest.param(lambda at: WorkerPoll(1, 0, 9, [decoding(at, 2)], {"a": STREAM}), False, id="retracted"),
        pytest.param(lambda at: WorkerPoll(2, at, 9, [decoding(at, 1)], {"a": STREAM}), False, id="one-retracted"),
        pytest.param(lambda at: WorkerPoll(2, 0, 9, [chunked_prefill(at)], {"a": STREAM}), False, id="long-prefill"),
        pytest.param(lambda at: WorkerPoll(1, 0, 9, [decoding(at)], {"a": WHOLE}), True, id="unstreamed"),
        pytest.param(lambda at: WorkerPoll(1, 0, 9, [decoding(at // 5)], {"a": WHOLE}), True, id="slow-steps"),
        pytest.param(lambda at: WorkerPoll(2, at, 9, [], {"a": STREAM}), False, id="no-load-report"),
        pytest.param(
            lambda at: WorkerPoll(1, 0, 9, [RankLoad(at, num_used_tokens=at)], {"a": STREAM}), False, id="old-release"
        ),
        pytest.param(
            lambda at: WorkerPoll(2, at, 9, [rank(0), decoding(at, 1, dp_rank=1)], {"a": QUEUED} if at > 99 else {}),
            False,
            id="queued-beside-a-rank-that-died-earlier",
        ),
    ],
)
def test_silence_with_a_reason_is_no_fault(poll_at, passes_probes: bool) -> None:
    assert first_verdict(poll_at, passes_probes) is None


@pytest.mark.parametrize(
    ("loads", "sent", "after"),
    [
        pytest.param(lambda at: [decoding(at)], STREAM, 30, id="lost"),
        pytest.param(lambda at: [decoding(at, at % 4 == 3)], STREAM, 58, id="lost-while-the-queue-comes-and-goes"),
        pytest.param(lambda at: [decoding(at)], QUEUED, 120, id="lost-before-its-first-token"),
        pytest.param(lambda at: [rank(0), decoding(at, 9, dp_rank=1)], STREAM, 30, id="dead-rank"),
        pytest.param(lambda at: [rank(0), decoding(at, dp_rank=1)], WHOLE._replace(rank=0), 30, id="its-rank-is-dead"),
    ],
)
def test_only_the_silent_request_of_a_working_worker_is_reported(loads, sent: RequestPoll, after: int) -> None:
    second, verdict = first_verdict(lambda at: WorkerPoll(2, at, 0, loads(at), {"a": sent, "b": RequestPoll(at, True)}))
    assert (second, verdict.loss, [*verdict.silent]) == (after, None, ["a"])
