"""When an external worker has stalled, and that its requests then leave long before the verdict."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import RIGHT, fleets
from kevlar_testing.fakes.relay_world import eventually
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT
from sglang_kevlar.core.resumability import ResumeKind
from sglang_kevlar.core.stall import MIN_STALL_S
from sglang_kevlar.router.relay.prompt_estimate import estimate
from sglang_kevlar.router.workers.silence import RankLoad
from sglang_kevlar.router.workers.stall_watch import LOOK_INTERVAL_S, PROBE_S, StallWatch, WorkerLook

HANGS_AT, TOKEN_S = 10, 1e-4
#: SGLang's health check sleeps for a second before it looks for output.
HEALTH_CHECK_S = 1.01


def report(now: float, **fields: Any) -> list[RankLoad]:
    """A new one each second."""
    return [RankLoad(1 + int(now), **fields)]


def frozen(now: float, **fields: Any) -> list[RankLoad]:
    return report(min(now, HANGS_AT), **fields)


def tokens(now: float) -> int:
    """Output at each look, until the hang."""
    return round(min(now, HANGS_AT) / LOOK_INTERVAL_S)


def watch_until_stalled(
    look_at: Callable[[float], WorkerLook], passes_probes: bool = False
) -> tuple[float, StallWatch]:
    """Also returns the seconds from `HANGS_AT` to the stall."""
    watch, probes = StallWatch(8192, 0.0), 0
    for step in range(1, 1000):
        seen = look_at(now := step * LOOK_INTERVAL_S)
        probes += passes_probes and watch.needs_probe
        watch.look(seen._replace(outputs=seen.outputs + probes, is_probed=watch.needs_probe), now)
        if watch.stall is not None:
            return now - HANGS_AT, watch
    return math.inf, watch


def beside_streams(now: float, prompt: int, **fields: Any) -> WorkerLook:
    return WorkerLook(tokens(now), frozen(now), True, {"a": prompt} if now >= HANGS_AT else {}, **fields)


def with_contexts(now: float, used_tokens: int, token_s: float) -> WorkerLook:
    return WorkerLook(tokens(now), frozen(now, num_used_tokens=used_tokens), True, prefill_token_s=token_s)


def decoding(now: float, **fields: Any) -> RankLoad:
    """A full rank with a queue of four."""
    return report(now, num_running_reqs=4, num_waiting_reqs=4, decode_moments=[30 * int(now), 0, int(now)], **fields)[0]


@pytest.mark.parametrize(
    ("look_at", "after_s"),
    [
        pytest.param(lambda now: WorkerLook(tokens(now), frozen(now), True), 3, id="decode"),
        pytest.param(lambda now: WorkerLook(tokens(now), report(now), True), 3, id="detokenizer"),
        pytest.param(lambda now: WorkerLook(tokens(now), frozen(now), True, says_healthy=True), 10, id="healthy-pod"),
        pytest.param(lambda now: WorkerLook(tokens(now), [decoding(now)], True, streamed=5), 4, id="detokenizer-queue"),
        pytest.param(
            lambda now: WorkerLook(tokens(now), frozen(now, num_waiting_uncached_tokens=8000), True),
            10,
            id="prefill-of-a-retracted-stream",
        ),
        pytest.param(lambda now: with_contexts(now, 4000, 8 * TOKEN_S), 5.1, id="unseen-retraction-on-a-slow-gpu"),
        pytest.param(lambda now: with_contexts(now, 900_000, TOKEN_S), 3, id="long-contexts-in-chunks"),
        pytest.param(lambda now: with_contexts(now, 900_000, 100 * TOKEN_S), 10, id="long-contexts-on-a-cpu"),
        pytest.param(lambda now: WorkerLook(tokens(now), [], True), 3, id="no-load-report"),
        pytest.param(lambda now: WorkerLook(0, frozen(now)), 3, id="idle-loop"),
        pytest.param(lambda now: beside_streams(now, 2000, prefill_token_s=TOKEN_S), 3, id="prefill"),
        pytest.param(lambda now: beside_streams(now, 99_000, prefill_token_s=10 * TOKEN_S), 64, id="slow-chunk"),
        pytest.param(lambda now: beside_streams(now, 2000), 10, id="unmeasured-prefill"),
        pytest.param(lambda now: beside_streams(now, 20, has_media=True), 10, id="picture"),
        pytest.param(lambda now: beside_streams(now, 20, is_shared=True), 10, id="other-clients"),
        pytest.param(lambda now: WorkerLook(0, frozen(now, num_running_reqs=1), False, {"a": 9}), 10, id="unstreamed"),
        pytest.param(
            lambda now: WorkerLook(tokens(now), frozen(now), True, {"a": 9000}), 3, id="beside-an-old-unstreamed-prompt"
        ),
        pytest.param(
            lambda now: WorkerLook(tokens(now), frozen(now), True, {"a": 9000} if now > HANGS_AT + 1 else {}),
            3,
            id="a-prompt-that-comes-later",
        ),
        pytest.param(
            lambda now: WorkerLook(tokens(now), frozen(now), True, {"a": 9000} if 0 < now - HANGS_AT < 0.3 else {}),
            10,
            id="a-prompt-that-is-aborted-in-its-prefill",
        ),
    ],
)
def test_a_worker_stalls_after_the_time_that_its_work_allows(look_at, after_s: float) -> None:
    assert watch_until_stalled(look_at)[0] == pytest.approx(after_s, abs=0.5)


@pytest.mark.parametrize(
    ("look_at", "passes_probes"),
    [
        pytest.param(lambda now: WorkerLook(0, report(now)), False, id="idle"),
        pytest.param(lambda now: WorkerLook(0, []), False, id="idle-without-load-report"),
        pytest.param(
            lambda now: WorkerLook(0, report(now, num_running_reqs=1), False, {"a": 9}), False, id="unstreamed"
        ),
        pytest.param(lambda now: WorkerLook(0, report(now, num_waiting_reqs=1), True), False, id="retracted"),
        pytest.param(lambda now: WorkerLook(0, report(now, num_waiting_uncached_tokens=9), True), False, id="chunks"),
        pytest.param(lambda now: WorkerLook(0, [decoding(now)], True, streamed=4), False, id="only-others-decode"),
        pytest.param(
            lambda now: WorkerLook(0, [decoding(0), decoding(now, dp_rank=1)], True, streamed=9),
            False,
            id="only-another-rank-decodes",
        ),
        pytest.param(lambda now: WorkerLook(tokens(now), report(now), True), True, id="a-parser-holds-output"),
        pytest.param(lambda now: WorkerLook(tokens(now), frozen(now), True, may_stall=False), False, id="paused"),
        pytest.param(lambda now: WorkerLook(int(now / 2.5), report(now / 40), True), False, id="slow-steps"),
    ],
)
def test_silence_with_a_reason_is_no_stall(look_at, passes_probes: bool) -> None:
    assert watch_until_stalled(look_at, passes_probes)[0] == math.inf


def test_a_queue_that_advances_does_not_end_the_stall_of_a_detokenizer() -> None:
    _, watch = watch_until_stalled(lambda now: WorkerLook(tokens(now), [decoding(now)], True, streamed=5))
    watch.look(WorkerLook(tokens(HANGS_AT), [decoding(20)]), 20)
    assert watch.stall is not None
    watch.look(WorkerLook(tokens(HANGS_AT) + 1, [decoding(21)]), 21)
    assert watch.stall is None


def test_a_stall_outlasts_its_streams_and_ends_with_a_token() -> None:
    _, watch = watch_until_stalled(lambda now: WorkerLook(tokens(now), report(now), True))
    assert watch.stall.since == pytest.approx(HANGS_AT) and watch.stall.certain_since < HANGS_AT + LOOK_INTERVAL_S
    watch.look(WorkerLook(tokens(HANGS_AT), report(20)), 20)
    assert watch.stall is not None and watch.needs_probe
    watch.look(WorkerLook(tokens(HANGS_AT) + 1, report(20)), 21)
    assert watch.stall is None and not watch.needs_probe


def test_a_worker_is_probed_only_once_it_has_a_request() -> None:
    after_s, watch = watch_until_stalled(lambda now: WorkerLook(0, frozen(now), has_requests=now > HANGS_AT + 20))
    assert after_s == pytest.approx(20 + PROBE_S, abs=0.3) and watch.stall.certain_since < HANGS_AT + 2


def test_a_worker_without_load_report_has_the_second_that_its_health_check_takes() -> None:
    watch, probed_looks, passed_probes = StallWatch(8192, 0.0), 0, 0
    for step in range(1, 200):
        probed_looks = probed_looks + 1 if watch.needs_probe else 0
        passed_probes += probed_looks * LOOK_INTERVAL_S > HEALTH_CHECK_S
        watch.look(WorkerLook(passed_probes, [], True, is_probed=watch.needs_probe), step * LOOK_INTERVAL_S)
        assert watch.stall is None
    assert passed_probes


def test_a_blocked_router_sees_no_stall() -> None:
    watch = StallWatch(8192, 0.0)
    for now in (0.2, 0.4, 60.0):
        watch.look(WorkerLook(1, report(0), True, is_probed=True), now)
    assert watch.stall is None


@pytest.mark.parametrize(
    ("request_", "has_media"),
    [
        ({"text": "a", "image_data": ["x"]}, True),
        ({"text": "a", "image_data": None}, False),
        ({"messages": [{"content": [{"type": "text", "text": "a"}, {"video_url": {"url": "x"}}]}]}, True),
        ({"messages": [{"content": [{"type": "image", "source": {"data": "x"}}]}]}, True),
        ({"input": [{"content": [{"type": "input_image", "image_url": "x"}]}]}, True),
        ({"messages": [{"content": "image_url"}, 7], "input": [[1]]}, False),
    ],
)
def test_media_are_found_in_a_relayed_request(request_: dict[str, Any], has_media: bool) -> None:
    assert estimate(request_).has_media is has_media


@pytest.mark.io
async def test_a_question_about_a_worker_is_no_reason_for_a_probe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with fleets("relay", tmp_path, monkeypatch)(count=1) as ours:
        channel, monitor = ours.failover.groups.channels[0], ours.failover.worker_groups.sources[0]._monitors[0]
        await eventually(lambda: not channel.running)
        ours.workers[0].silent = True
        question = ours._front.begin("/server_info", method="GET")
        await eventually(lambda: channel.prompt_tokens)
        assert not monitor._look_at(channel).has_requests
        result = ours.ask(tokens=2)
        await eventually(lambda: channel.running == 2)
        assert monitor._look_at(channel).has_requests
        ours.workers[0].silent = False
        assert await result == RIGHT and (await question.end()).status == 200


@pytest.mark.io
async def test_a_request_that_began_and_ended_between_two_polls_is_not_taken_for_another_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with fleets("relay", tmp_path, monkeypatch)(count=1) as ours:
        channel, monitor = ours.failover.groups.channels[0], ours.failover.worker_groups.sources[0]._monitors[0]
        set_loads = channel.set_loads
        monkeypatch.setattr(channel, "set_loads", lambda _: None)  # the test gives the reports

        def is_shared_after_report(timestamp: int) -> bool:
            set_loads([{"timestamp": timestamp, "num_running_reqs": 1}])
            channel.report_queues(channel.running)
            return monitor._look_at(channel).is_shared

        assert await ours.ask(tokens=2) == RIGHT
        await eventually(lambda: not channel.running)
        assert [is_shared_after_report(timestamp) for timestamp in (1, 1, 2)] == [False, False, True]


def fleet_of(mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.delenv(NO_SLOW_DETECTION_ENVIRONMENT)
    return fleets(mode, tmp_path, monkeypatch)


@pytest.mark.io
@pytest.mark.parametrize(
    ("mode", "fault"),
    [
        pytest.param("relay", "hangs", marks=pytest.mark.gate),
        pytest.param("token", "detokenizer_stopped", marks=pytest.mark.slow),
        pytest.param("relay", "detokenizer_stopped", marks=pytest.mark.slow),
        pytest.param("token", "hangs", marks=pytest.mark.slow),
    ],
)
async def test_a_stream_leaves_a_stalled_worker_which_serves_again_in_the_same_epoch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, fault: str
) -> None:
    async with fleet_of(mode, tmp_path, monkeypatch)() as ours:
        result = await ours.begin(tokens=600)
        setattr(ours.workers[0], fault, True)
        assert await result == RIGHT and ours.failovers == ["hang"] and ours.serving == [1]
        for job in ours.workers[0].jobs:
            job.state = "running"  # a real detokenizer would have kept the probe's token
            job.abort = {"type": "length", "length": 1}
        setattr(ours.workers[0], fault, False)
        await eventually(lambda: ours.serving == [0, 1])
        assert ours.failover.groups.channels[0].epoch == 1


@pytest.mark.io
@pytest.mark.slow
async def test_a_stalled_worker_gets_its_verdict_although_its_requests_have_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with fleet_of("relay", tmp_path, monkeypatch)(hang_timeout=16.0) as ours:
        result = await ours.begin(tokens=600)
        ours.workers[0].hangs = True
        assert await result == RIGHT and 0 in ours.failover.groups.channels
        await eventually(lambda: 0 not in ours.failover.groups.channels)


@pytest.mark.io
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["relay", "token"])
async def test_a_paused_worker_keeps_its_streams(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    async with fleet_of(mode, tmp_path, monkeypatch)() as ours:
        result = await ours.begin(tokens=600)
        ours.workers[0].paused = True
        await asyncio.sleep(2 * MIN_STALL_S)
        ours.workers[0].paused = False
        assert await result == RIGHT and not ours.failovers


@pytest.mark.io
@pytest.mark.gate
@pytest.mark.parametrize("mode", ["relay", "token"])
async def test_the_router_tells_exact_resumes_from_approximate_ones_and_from_replays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    kinds = {
        ResumeKind.EXACT: {"temperature": 0},
        ResumeKind.APPROXIMATE: {"temperature": 1.0, "repetition_penalty": 1.2},
        ResumeKind.UNSAFE: {"temperature": 0, "repetition_penalty": 1.2},
    }
    async with fleets(mode, tmp_path, monkeypatch)(info={"enable_deterministic_inference": False}) as ours:
        requests, front = ours.failover.dispatcher.in_flight, ours._front
        for number, sampling in enumerate(kinds.values()):
            if mode == "token":
                front.ask(f"r{number}", [number, 7], 100_000, **sampling)
            else:
                params = {"max_new_tokens": 100_000, **sampling}
                front.begin("/generate", {"input_ids": [number, 7], "sampling_params": params, "stream": True})
            await eventually(lambda n=number: sum(each.delivered_tokens > 0 for each in requests.values()) > n)
        target = ours.failover.groups.channels[0]
        assert [max(each.resume_kind, target.resume_kind(each)) for each in requests.values()] == [*kinds]


def test_a_worker_that_has_recovered_from_a_stall_gets_twice_as_long_for_a_minute() -> None:
    pauses = {10: 4, 20: 7, 150: 4}
    watch, outputs, stalled_in = StallWatch(8192, 0.0), 0, set()
    for step in range(1, 1000):
        now = step * LOOK_INTERVAL_S
        pause = next((begin for begin, seconds in pauses.items() if begin < now < begin + seconds), None)
        outputs += pause is None
        watch.look(WorkerLook(outputs, [], True, is_probed=watch.needs_probe), now)
        if watch.stall is not None:
            stalled_in.add(pause)
    assert stalled_in == {10, 150}
