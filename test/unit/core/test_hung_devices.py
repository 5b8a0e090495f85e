"""Deadlines from measured times, for ranks that spin."""

from __future__ import annotations

import math

import pytest

from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.failure_detection import EpochWatch, may_wait_for_compiler
from sglang_kevlar.core.heartbeat import CpuTime, Heartbeat, Observation, Phase
from sglang_kevlar.core.prefill_time import Prefill
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader, HeartbeatWriter
from sglang_kevlar.worker.pass_times import MAX_IN_FLIGHT, PassTimes

DECODING, SCHEDULING = (Phase.FORWARD, 0.02), (Phase.FORWARD, 0.0, False, 0.1, True)


@pytest.mark.parametrize(
    ("ranks", "tokens", "flags", "stalled_s", "killed_s"),
    [
        pytest.param([(0.02, True)] * 2, 2, {}, 3, 30, id="decode"),
        pytest.param([(1.0, True)] * 2, 8192, {}, 5, 40, id="prefill"),
        pytest.param([(0.02, True), (0.02, False)], 2, {}, 3, 120, id="one rank compiles"),
        pytest.param([(0.02, True), (0.0, True)], 2, {}, 10, 120, id="one rank has no estimate"),
        pytest.param([(0.02, True)], 2, {"hang_timeout": 50.0}, 3, 200, id="a given timeout"),
    ],
)
def test_spinning_ranks_stall_and_are_killed_in_time(monkeypatch, ranks, tokens, flags, stalled_s, killed_s):
    monkeypatch.delenv(NO_SLOW_DETECTION_ENVIRONMENT, raising=False)
    beats = {f"rank{n}": Heartbeat(Phase.FORWARD, tokens, 0, 0, 1, *each) for n, each in enumerate(ranks)}
    watch, now, stalled_at = EpochWatch(KevlarArgs(**flags), 0.0), 0.0, None
    while watch.observe(Observation(beats, cpu=dict.fromkeys(beats, CpuTime(now))), now) is None:
        if stalled_at is None and Symptom.STALLED in watch.symptoms:
            stalled_at = round(now)
        now += 0.1
    assert (stalled_at, round(now)) == (stalled_s, killed_s)


@pytest.mark.parametrize(
    ("on_device", "compiles_s", "stalled_s"),
    [(False, 10, 13), (False, 100, 32), (True, 100, 3)],
    ids=["the compiler ends", "the compiler takes long", "the GPU hangs beside another replica's compiler"],
)
def test_a_compiler_delays_the_stall_of_a_pass_that_may_wait_for_it(monkeypatch, on_device, compiles_s, stalled_s):
    monkeypatch.delenv(NO_SLOW_DETECTION_ENVIRONMENT, raising=False)
    beat, args = Heartbeat(Phase.FORWARD, 2, 0, 0, 1, 0.02, on_device), KevlarArgs()
    watch, now = EpochWatch(args, 0.0), 0.0
    while Symptom.STALLED not in watch.symptoms:
        now += 0.1
        compiling = now < compiles_s and may_wait_for_compiler(beat, args, now)
        assert watch.observe(Observation({"rank0": beat}, compiling=compiling), now) is None
    assert now == pytest.approx(stalled_s, abs=0.7)


@pytest.mark.parametrize(
    ("beats", "stalled_s", "suspicion"),
    [
        pytest.param([(Phase.IDLE,)], 3, "rank0 has stalled outside a forward pass", id="idle"),
        pytest.param([SCHEDULING], 3, "rank0 has stalled outside a forward pass", id="scheduling"),
        pytest.param([(Phase.IDLE,), DECODING], 3, "a rank has stalled in a forward pass", id="beside an idle rank"),
        pytest.param([(Phase.FORWARD, 30.0, False, 2.0)], 10, "rank0 has stalled in a forward pass", id="new shape"),
        pytest.param([(Phase.FORWARD, 8.0)], 16, "rank0 has stalled in a forward pass", id="long pass"),
        pytest.param([(Phase.IDLE,), (Phase.CONTROL,)], None, None, id="control"),
        pytest.param([SCHEDULING, (Phase.CONTROL,)], None, None, id="control in one rank"),
        pytest.param([(Phase.FORWARD, 0.0, False, math.inf, True)], None, None, id="after control"),
    ],
)
def test_each_phase_but_a_control_request_can_stall(monkeypatch, beats, stalled_s, suspicion):
    monkeypatch.delenv(NO_SLOW_DETECTION_ENVIRONMENT, raising=False)
    seen = Observation({f"rank{n}": Heartbeat(phase, 1, 0, 0, 1, *more) for n, (phase, *more) in enumerate(beats)})
    watch, now = EpochWatch(KevlarArgs(), 0.0), 0.0
    while watch.stall is None and now < 29:
        watch.on_report()
        now += 0.1
        assert watch.observe(seen, now) is None
    assert (round(now), [each.text for each in watch.suspicions]) == (
        (stalled_s, [suspicion]) if stalled_s else (29, [])
    )


def run(times: PassTimes, kind: str | None, tokens: int, seconds: float) -> float:
    times.on_launch(kind, tokens, tokens, 0.0)
    usual_s = times.usual_s
    times.on_result(seconds)
    return usual_s


def test_a_prefill_of_ten_times_the_tokens_is_expected_to_take_more_than_ten_times_as_long():
    times = PassTimes()
    assert run(times, "prefill", 3000, 1.0) == 0 == run(times, "decode", 8, 0.02) == run(times, None, 3000, 9.0)
    assert run(times, "prefill", 30_000, 25.0) > 25 and run(times, None, 3000, 9.0) == 0


@pytest.mark.parametrize(("is_measured", "expected_s"), [(False, 2.0), (True, 0.25)])
def test_the_fixed_time_of_small_prefills_delays_no_stall_and_shortens_no_deadline(is_measured, expected_s):
    times = PassTimes()
    if is_measured:
        run(times, "prefill", 2000, 0.2)
    for _ in range(40):
        run(times, "prefill", 20, 0.05)
    times.on_launch("prefill", 2000, 2000, 0.0)
    assert times.expected_s == times.scheduling_s == pytest.approx(expected_s, abs=0.01) and times.usual_s > 5


def test_a_prefill_whose_launch_blocks_is_expected_to_take_its_whole_time():
    """The result of the step before it then comes just before its own."""
    times = PassTimes()
    times.on_untimed_launch()
    times.on_launch("prefill", 4000, 4000, 0.0, Prefill(4000, 2000))
    times.on_result(3.99)
    times.on_result(4.0)
    for _ in range(40):
        run(times, "prefill", 20, 0.05)
    times.on_launch("prefill", 4000, 4000, 0.0)
    assert times.expected_s == pytest.approx(4.0, abs=0.1)


def test_a_compilation_does_not_hide_the_next_hang():
    times = PassTimes()
    for seconds in (0.02, 60.0):
        run(times, "decode", 8, seconds)
    assert run(times, "decode", 8, 0.02) < 0.04


def test_the_result_of_an_untimed_pass_is_no_sample_for_the_pass_behind_it():
    times = PassTimes()
    times.on_untimed_launch()
    times.on_launch("decode", 8, 8, 0.0)
    times.on_result(0.01)
    times.on_result(0.02)
    assert run(times, "decode", 8, 0.02) == 0.02


def test_passes_without_results_are_bounded():
    times = PassTimes()
    for _ in range(10 * MAX_IN_FLIGHT):
        times.on_launch("decode", 1, 1, 0.0)
    assert len(times._in_flight) == MAX_IN_FLIGHT


def test_a_wait_for_the_device_stays_in_the_phase_of_its_pass(tmp_path):
    writer, reader = HeartbeatWriter(str(tmp_path / "beat")), HeartbeatReader(str(tmp_path / "beat"))
    writer.forward(8, 0.02)
    before = reader.read()
    writer.wait_for_device(True)
    beat = reader.read()
    assert (beat.waits_for_device, beat.usual_s, beat.since_ns) == (True, 0.02, before.since_ns)
    writer.idle()
    assert not reader.read().waits_for_device and not reader.read().usual_s
