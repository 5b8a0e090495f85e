"""A slow group is found, gets less traffic, and loses its streams. Step times are those of the paced engine."""

from __future__ import annotations

import asyncio
import random
from collections import deque

import pytest

from kevlar_testing.fakes.frontend_fakes import AbortReq
from kevlar_testing.sim.load_world import PLACES, LoadWorld, play_load
from sglang_cpu.pacing import Pace
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT
from sglang_kevlar.core.slow_groups import FORGET_AFTER_S, SLOW_FACTOR
from sglang_kevlar.core.step_times import MAX_REFERENCES, ReferenceSteps, Sample, StepCounters, hardware_name
from sglang_kevlar.http_common.routing_hints import chosen_group

pytestmark = pytest.mark.gate

ENDLESS = 10_000


@pytest.fixture(autouse=True)
def detection(monkeypatch):
    monkeypatch.delenv(NO_SLOW_DETECTION_ENVIRONMENT)


async def run_streams(w: LoadWorld, counts, hardware=("A10", "A10"), prompts=(100, 100), tokens=ENDLESS) -> None:
    for group, name in enumerate(hardware):
        w.start(group, name)
    await asyncio.sleep(1)
    for group, count in enumerate(counts):
        chosen_group.set(group)
        for _ in range(count):
            w.ask(tokens, prompts[group])
    chosen_group.set(None)
    await asyncio.sleep(15)


def running(w: LoadWorld) -> list[int]:
    return [len(each.running) for each in w.schedulers.values()]


def slowdowns(w: LoadWorld) -> list[float]:
    return [known.lifecycle.slowdown for known in w.known]


@pytest.mark.parametrize(
    ("before", "after"), [((3, 3), [0, 6]), ((7, 0), [0, 7]), ((6, 6), [4, PLACES])], ids=["even", "idle peer", "full"]
)
def test_the_streams_of_a_very_slow_group_migrate_as_far_as_there_is_capacity(before, after):
    async def script(w: LoadWorld) -> None:
        await run_streams(w, before, tokens=1000)
        w.factors[0] = 9
        await asyncio.sleep(75)
        assert slowdowns(w) == [pytest.approx(9, rel=0.2), 1] and running(w) == after
        assert not w.killed and not w.actor.events.history(), "it is no failover"
        entries = [request.entry for request in w.actor.dispatcher.in_flight.values()]
        assert all(entry.redirects == entry.uncounted_migrations <= 1 for entry in entries)
        await w.finish()

    play_load(script)


@pytest.mark.parametrize("expensive", [0, 2])
@pytest.mark.parametrize("counts", [(2, 1), (3, 0)])
def test_no_stream_crawls_beside_an_idle_group_because_another_stream_is_expensive(counts, expensive):
    """As on busy cores, the load reports are late, so a sample may show steps from before a stream's arrival."""

    async def script(w: LoadWorld) -> None:
        await run_streams(w, counts)
        reports = {group: deque([each.channel.step_counters()], maxlen=30) for group, each in w.schedulers.items()}
        read = {group: each.channel.step_counters for group, each in w.schedulers.items()}
        for group, each in w.schedulers.items():
            each.channel.step_counters = lambda group=group: reports[group][0]
        for _ in range(1800):
            for group, each in w.schedulers.items():
                w.factors[group] = 6 if any(job.name == f"r{expensive}" for job in each.running) else 1
                reports[group].append(read[group]())
            await asyncio.sleep(0.1)
        assert running(w)[w.attempt(f"r{expensive}").group] == 1

    play_load(script)


def test_an_idle_group_does_not_hide_a_slow_one_because_it_was_slow_itself():
    async def script(w: LoadWorld) -> None:
        await run_streams(w, (2, 1))
        w.factors = [5, 5]
        await asyncio.sleep(30)
        w.actor.abort(AbortReq(rid="r2"))
        w.actor.dispatcher.close(w.actor.journal.get("r2"))
        w.factors[1] = 1
        await asyncio.sleep(90)
        assert running(w) == [0, 2]

    play_load(script)


def test_a_group_that_is_slow_from_its_start_is_found():
    async def script(w: LoadWorld) -> None:
        w.factors[1] = 4
        await run_streams(w, (3, 3))
        await asyncio.sleep(40)
        assert running(w) == [6, 0]

    play_load(script)


def test_a_somewhat_slow_group_keeps_its_streams_and_gets_new_ones_by_its_speed():
    async def script(w: LoadWorld) -> None:
        await run_streams(w, (1, 1))
        w.factors[0] = 2.4
        await asyncio.sleep(60)
        assert running(w) == [1, 1]
        for count, expected in ((7, [2, 7]), (7, [PLACES, PLACES])):
            for _ in range(count):
                w.ask(ENDLESS, prompt=10)
            await asyncio.sleep(1)
            assert running(w) == expected

    play_load(script)


def test_an_idle_slow_group_gets_few_trials_and_is_trusted_again_if_none_gives_a_sample():
    async def script(w: LoadWorld) -> None:
        await run_streams(w, (1, 1))
        w.factors[0], groups = 5, []
        await asyncio.sleep(45)
        for _ in range(50):
            groups.append(w.attempt(w.ask(1)).group)
            await asyncio.sleep(2)
        assert 2 <= groups.count(0) <= 4
        await asyncio.sleep(FORGET_AFTER_S)
        assert slowdowns(w) == [1, 1]

    play_load(script)


def test_a_group_that_has_recovered_gets_its_traffic_back():
    async def script(w: LoadWorld) -> None:
        await run_streams(w, (1, 1))
        w.factors[0] = 5
        await asyncio.sleep(45)
        assert running(w) == [0, 2] and w.attempt(w.ask(5)).group == 1
        w.factors[0] = 1
        for _ in range(30):
            w.ask(60)
            await asyncio.sleep(2)
        assert slowdowns(w) == [1, 1] and running(w)[0]

    play_load(script)


@pytest.mark.parametrize(
    ("setup", "factors_from_start", "factors_later"),
    [
        pytest.param({"prompts": (100, 100_000)}, [1, 1], [1, 1], id="long shared context"),
        pytest.param({"hardware": ("H100", "A10")}, [1, 6], [1, 6], id="other hardware"),
        pytest.param(
            {"hardware": [hardware_name("A10", {"tp_size": size}) for size in (4, 1)]}, [1, 4], [1, 4], id="layout"
        ),
        pytest.param({}, [1, 1], [4, 4], id="all slow down"),
    ],
)
def test_no_false_alarm(setup, factors_from_start, factors_later):
    async def script(w: LoadWorld) -> None:
        w.factors = factors_from_start
        await run_streams(w, (4, 4), **setup)
        w.factors = factors_later
        for _ in range(60):
            await asyncio.sleep(1)
            assert slowdowns(w) == [1, 1] and running(w) == [4, 4]

    play_load(script)


def test_one_long_pause_marks_no_group():
    async def script(w: LoadWorld) -> None:
        await run_streams(w, (3, 3))
        for factor in (50, *[1] * 20):
            w.factors[0] = factor
            await asyncio.sleep(1)
            assert slowdowns(w) == [1, 1]

    play_load(script)


def test_the_environment_variable_turns_the_detection_off(monkeypatch):
    async def script(w: LoadWorld) -> None:
        w.factors[1] = 4
        await run_streams(w, (3, 3))
        await asyncio.sleep(40)
        assert running(w) == [3, 3] and slowdowns(w) == [1, 1]

    monkeypatch.setenv(NO_SLOW_DETECTION_ENVIRONMENT, "1")
    play_load(script)


@pytest.mark.parametrize("prefill_counted_as_decode", [0, 0.5, 1])
def test_at_any_load_a_healthy_gpu_is_within_its_bound_and_a_slow_one_mostly_is_not(prefill_counted_as_decode):
    chance, references, found = random.Random(0), ReferenceSteps(), 0
    for _ in range(1000):
        batch, context = int(2 ** chance.uniform(0, 9)), int(2 ** chance.uniform(5, 17))
        decode_s = Pace().pass_s([(context, 1)] * batch)
        prefill_s = decode_s * chance.choice([0, 0.1, 0.5, 3])
        step_s = decode_s + prefill_counted_as_decode * prefill_s
        sample = Sample(step_s, batch, batch * context, batch * context, prefill_s / step_s)
        assert references.ratio(sample) <= 1.01
        found += references.ratio(sample._replace(step_s=3 * step_s)) >= SLOW_FACTOR
        references.learn(sample)
    assert found >= 900 and len(references._samples) <= MAX_REFERENCES


@pytest.mark.parametrize("after", [(20, 20, 2), (20, 80, 1), (5, 5, 2), (20, 80, float("nan")), (20, float("inf"), 2)])
def test_counters_that_make_no_sense_give_no_sample(after):
    assert Sample.between(StepCounters(10, 40, 1, 0, 5), StepCounters(*after, 0, 5)) is None


@pytest.mark.parametrize("change", [lambda w: w.lose(1), lambda w: w.drain(0)], ids=["lone", "drained"])
def test_a_lone_or_drained_group_is_not_slow(change):
    async def script(w: LoadWorld) -> None:
        w.factors[0] = 2.4
        await run_streams(w, (1, 1))
        await asyncio.sleep(20)
        assert slowdowns(w)[0] > 2
        change(w)
        w.actor.route()
        await asyncio.sleep(3)
        assert slowdowns(w)[0] == 1

    play_load(script)
