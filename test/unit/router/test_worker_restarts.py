"""A restart loses a worker's weight updates and adapters. Mock workers, in both router modes."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import RIGHT, Fleet, fleets
from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import eventually
from kevlar_testing.net.worker_proxies import worker_proxy
from sglang_kevlar.core.weights_identity import Match
from sglang_kevlar.http_common.group_admin import GroupAdmin
from sglang_kevlar.pod_protocol.adapter_report import ServedAdapter
from sglang_kevlar.pod_protocol.carried_record import OFFER_FIELD
from sglang_kevlar.pod_protocol.weights_report import WEIGHTS_ID_FIELD
from sglang_kevlar.router.workers import monitor, source, weights_probe
from sglang_kevlar.router.workers.adapters import adapters_of

pytestmark = [pytest.mark.gate, pytest.mark.io]

LORA = {"enable_lora": True}
#: the arguments of `fleet` for our own pods
PODS = {"info": LORA | {OFFER_FIELD: None}, "adapter_files": {"/old": "old", "/new": "new"}, "are_siblings": True}
NAMED_FILES = {WEIGHTS_ID_FIELD: "files"}
streamed_or_not = pytest.mark.parametrize(
    "stream", [pytest.param(True, id="streamed"), pytest.param(False, id="whole", marks=pytest.mark.slow)]
)


@pytest.fixture(params=["relay", "token"])
def fleet(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    monkeypatch.setattr(source, "PROBE_INTERVAL_S", 0.02)
    return fleets(request.param, tmp_path, monkeypatch)


def known(ours: Fleet, group: int) -> Any:
    return ours.failover.worker_groups.known(group)


def differing(ours: Fleet) -> list[int]:
    return [group["id"] for group in ours.failover.worker_groups.snapshot() if group["weights_differ"]]


def outdated(ours: Fleet) -> list[int]:
    return [group["id"] for group in ours.failover.worker_groups.snapshot() if group["weights_outdated"]]


def marks_of_responses(ours: Fleet) -> list[set[str]]:
    """Gets the kinds of marks of each response that ends from now on."""
    marks: list[set[str]] = []
    journal, close = ours.failover.journal, ours.failover.journal.close

    def record(rid: str) -> Any:
        marks.append(set(journal.get(rid).marks))
        return close(rid)

    journal.close = record
    return marks


def drain(ours: Fleet, group: int, grace: float | None) -> None:
    GroupAdmin(ours.failover, None, None).drain(group, grace)


async def update(ours: Fleet, *groups: int) -> None:
    for group in groups:
        ours.workers[group].update_weights("/models/new", "v2")
    await eventually(lambda: all(known(ours, group).weights.current.version == "v2" for group in groups))


async def restart(ours: Fleet, group: int) -> None:
    lifecycle = known(ours, group).lifecycle
    await ours.workers[group].die()
    await eventually(lambda: lifecycle.is_over)
    await ours.workers[group].start()
    await eventually(lambda: known(ours, group).lifecycle.is_up_to_date)


# ---- weights ---------------------------------------------------------------------------------------------------------


async def test_worker_that_returns_with_the_old_weights_is_avoided_until_it_is_updated(fleet, caplog) -> None:
    async with fleet() as ours:
        await update(ours, 0, 1)
        await restart(ours, 0)
        assert [await ours.ask(tokens=2) for _ in range(6)] == [RIGHT] * 6 and ours.tries == [0, 6]
        status = ours.failover.worker_groups.snapshot()[0]
        assert (status["state"], differing(ours), outdated(ours)) == ("ready", [0], [0])
        assert "serves m (weight version default)" in status["cause"] and status["cause"] in caplog.text
        await update(ours, 0)
        assert not differing(ours) and not ours.failover.worker_groups.snapshot()[0]["cause"]
        assert [await ours.ask(tokens=2) for _ in range(2)] == [RIGHT] * 2 and ours.tries == [1, 7]


async def test_operator_readmits_a_worker_but_not_by_ending_the_drain_of_its_restart(fleet) -> None:
    async with fleet() as ours:
        await update(ours, 0, 1)
        drain(ours, 0, 0.0)
        await restart(ours, 0)
        drain(ours, 0, None)
        assert outdated(ours) == [0]
        drain(ours, 0, None)
        assert not outdated(ours) and differing(ours) == [0]
        marks = marks_of_responses(ours)
        assert [await ours.ask(tokens=2) for _ in range(2)] == [RIGHT] * 2 and ours.tries == [1, 1]
        assert marks == [set(), set()]
        await restart(ours, 0)
        assert outdated(ours) == [0]


@pytest.mark.parametrize(("count", "restarted"), [(3, 2), pytest.param(6, 2, marks=pytest.mark.slow)])
async def test_no_outdated_worker_serves_unmarked_when_current_ones_crash(fleet, count: int, restarted: int) -> None:
    async with fleet(count) as ours:
        await update(ours, *range(count))
        for group in range(restarted):
            await restart(ours, group)
        marks = marks_of_responses(ours)
        for group in range(restarted, count):
            assert outdated(ours) == [*range(restarted)]
            assert [await ours.ask(tokens=2) for _ in range(count)] == [RIGHT] * count
            await ours.workers[group].die()
            await eventually(lambda: group not in ours.serving)  # noqa: B023
        assert not any(ours.tries[:restarted]) and not any(marks)
        assert await ours.ask(tokens=2) == RIGHT and marks[-1] == {"outdated_weights"}


@pytest.mark.slow
@pytest.mark.parametrize("change", ["rollback", "scale-up"])
async def test_outdated_workers_keep_the_current_ones_from_overload(fleet, change: str) -> None:
    """Each worker runs two requests at once, and the load needs all 16."""
    async with fleet(16, {"max_running_requests": 2}) as ours:

        async def most_requests_on_a_worker() -> int:
            before = ours.tries
            for worker in ours.workers:
                worker.hangs = True
            results = [ours.ask(tokens=2) for _ in range(32)]
            await eventually(lambda: sum(len(worker.jobs) for worker in ours.workers) == 32)
            for worker in ours.workers:
                worker.hangs = False
            assert await asyncio.gather(*results) == [RIGHT] * 32
            return max(now - earlier for now, earlier in zip(ours.tries, before, strict=True))

        if change == "rollback":
            await update(ours, *range(16))
            for group in range(16):
                await restart(ours, group)
                assert outdated(ours) == ([*range(group + 1)] if group < 15 else [])
                if group in (0, 7, 14, 15):
                    assert await most_requests_on_a_worker() == 2
        else:
            for worker in ours.workers[2:]:
                await worker.die()
            await eventually(lambda: ours.serving == [0, 1])
            await update(ours, 0, 1)
            for worker in ours.workers[2:]:
                await worker.start()
            await eventually(lambda: len(ours.serving) == 16)
            assert outdated(ours) == [*range(2, 16)] and await most_requests_on_a_worker() == 2


async def test_restart_behind_a_proxy_is_noticed_although_no_poll_fails(fleet) -> None:
    async with fleet(behind=lambda worker: worker_proxy("mock", worker.url)) as ours:
        await update(ours, 0, 1)
        replacement = await StandIn().start()
        try:
            ours.proxies[0].point_at(replacement.url)
            await eventually(lambda: outdated(ours) == [0])
            assert differing(ours) == [0] and not ours.failovers
        finally:
            await replacement.die()


async def test_cut_stream_is_not_sent_again_to_its_worker_once_that_has_other_weights(fleet) -> None:
    async with fleet(1, {"weight_version": "v1"}) as ours:
        stream = await ours.begin(tokens=10_000)
        ours.workers[0].hangs = True
        await asyncio.sleep(0.1)  # for the tokens that are on their way
        await update(ours, 0)
        ours.workers[0].break_answers()
        assert "weights on which it began" in (await stream).message and ours.tries == [1]


async def test_stream_gets_no_token_of_an_update_for_which_its_resume_has_waited(fleet) -> None:
    async with fleet(2, {"weight_version": "v1"}) as ours:
        stream = await ours.begin(tokens=10_000)
        ours.workers[1].hangs = True
        await ours.workers[0].die()
        await eventually(lambda: ours.workers[1].jobs)
        ours.workers[1].update_weights("/models/new", "v2")
        ours.workers[1].hangs = False
        assert "weights on which it began" in (await stream).message


# ---- probes of the weights -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("shift", "expected"), [(0.0, set()), (0.22, {"unknown_weights"}), (0.85, None)])
async def test_probe_of_a_worker_that_joins_decides_about_a_failover_to_it(fleet, shift: float, expected) -> None:
    async with fleet() as ours:
        ours.workers[1].logprob_shift = shift
        await restart(ours, 1)
        marks = marks_of_responses(ours)
        stream = await ours.begin()
        await ours.workers[0].die()
        if expected is None:
            assert (await stream).status == 500 and ours.tries == [1, 0]
        else:
            assert await stream == RIGHT and marks == [expected]


@pytest.mark.parametrize(
    ("shifts", "adapter", "tries"),
    [([0.0], None, [1, 1]), ([0.3], None, [1, 0]), ([0.3, 0.0], None, [1, 0, 1]), ([0.0], "a", [1, 0])],
    ids=["equal", "fine-tune", "both", "adapter"],
)
async def test_stream_of_a_removed_worker_moves_only_to_equal_weights(fleet, shifts, adapter, tries) -> None:
    async with fleet(1 + len(shifts), LORA) as ours:
        for group, shift in enumerate(shifts, start=1):
            ours.workers[group].logprob_shift = shift
            await restart(ours, group)
        await load_adapter(ours, *range(len(tries)))
        marks = marks_of_responses(ours)
        stream = await ours.begin(adapter=adapter)
        ours.workers[0].hangs = True
        ours.registry.leave(known(ours, 0))
        await ours.failover.drainer.migrate_away(0)
        ours.workers[0].hangs = False
        assert await stream == RIGHT and ours.tries == tries and marks == [set()]


@pytest.mark.parametrize(("are_siblings", "tries"), [(False, [1, 0]), (True, [1, 1])])
async def test_worker_that_shuts_down_hands_an_adapters_stream_only_to_its_sibling(fleet, are_siblings, tries) -> None:
    async with fleet(**PODS if are_siblings else {"info": LORA}) as ours:
        await (load_files(ours, "old", "old") if are_siblings else load_adapter(ours, 0, 1))
        stream = await ours.begin(tokens=10_000, adapter="a")
        ours.workers[0].ends = True
        await eventually(lambda: ours.serving == [1])
        ours.registry.leave(known(ours, 0))
        if are_siblings:
            await eventually(lambda: ours.tries == tries)
        else:
            assert await ours.failover.drainer.migrate_away(0) == 1 and ours.tries == tries
        stream.cancel()


async def test_stream_moves_to_unknown_weights_when_the_grace_period_of_a_drain_ends(fleet) -> None:
    async with fleet() as ours:
        ours.workers[1].logprob_shift = 0.3
        await restart(ours, 1)
        marks = marks_of_responses(ours)
        stream = await ours.begin()
        ours.workers[0].hangs = True
        drain(ours, 0, 0.0)
        await ours.failover.drainer.migrate_away(0)
        assert await stream == RIGHT and ours.tries == [1, 1] and marks == [{"unknown_weights"}]


async def test_worker_that_a_trainer_drives_is_probed_only_while_clients_generate(fleet, monkeypatch) -> None:
    monkeypatch.setattr(weights_probe, "POLL_INTERVAL_S", 0.01)
    async with fleet() as ours:
        await update(ours, 0, 1)
        await asyncio.sleep(0.2)
        assert [worker.weights_probes for worker in ours.workers] == [weights_probe.RUNS] * 2
        one, other = (known(ours, group).lifecycle for group in (0, 1))
        assert one.identity.compare(other.identity) is Match.UNKNOWN
        stream = await ours.begin(tokens=10_000)
        await eventually(lambda: one.identity.compare(other.identity) is Match.EQUAL)
        stream.cancel()


async def test_worker_that_may_sleep_is_probed_only_while_it_generates_itself(fleet, monkeypatch) -> None:
    monkeypatch.setattr(weights_probe, "POLL_INTERVAL_S", 0.01)
    async with fleet(2, {"enable_memory_saver": True}) as ours:
        one, other = (known(ours, group).lifecycle for group in (0, 1))
        streams = [await ours.begin(tokens=10_000)]
        await eventually(lambda: one.identity.probe)
        await asyncio.sleep(0.1)
        assert [worker.weights_probes for worker in ours.workers] == [weights_probe.RUNS, 0]
        streams.append(await ours.begin(tokens=10_000))
        await eventually(lambda: one.identity.compare(other.identity) is Match.EQUAL)
        for stream in streams:
            stream.cancel()


@pytest.mark.parametrize("status", [200, 502], ids=["aborted", "bad gateway"])
async def test_probe_that_fails_is_repeated(fleet, monkeypatch, status: int) -> None:
    for name in ("POLL_INTERVAL_S", "MIN_INTERVAL_S"):
        monkeypatch.setattr(weights_probe, name, 0.001)
    async with fleet() as ours:
        ours.workers[1].probe_failures = [status] * 2
        await restart(ours, 1)
        stream = await ours.begin(tokens=10_000)
        one, other = (known(ours, group).lifecycle for group in (0, 1))
        await eventually(lambda: one.identity.compare(other.identity) is Match.EQUAL)
        stream.cancel()


@pytest.mark.parametrize("is_paused", [False, True])
async def test_probe_that_times_out_at_the_join_is_repeated_without_clients_unless_the_worker_pauses(
    fleet, monkeypatch, is_paused: bool
) -> None:
    monkeypatch.setattr(weights_probe, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(weights_probe, "JOIN_TIMEOUT_S", 0.0)
    monkeypatch.setattr(weights_probe, "MIN_INTERVAL_S", 3600.0)
    async with fleet() as ours:
        first, second = known(ours, 0), known(ours, 1)
        if is_paused:
            ours.workers[0].paused = ours.workers[0].unready = True
            await eventually(lambda: first.paused_at > 0)
            ours.workers[0].paused = ours.workers[0].unready = False
            await eventually(lambda: ours.serving == [0, 1])
        monkeypatch.setattr(weights_probe, "MIN_INTERVAL_S", 0.0)
        await eventually(lambda: second.lifecycle.identity.probe)
        if is_paused:
            await asyncio.sleep(0.2)
            assert first.lifecycle.identity.probe is None
        else:
            await eventually(lambda: first.lifecycle.identity.compare(second.lifecycle.identity) is Match.EQUAL)


async def test_renewal_that_keeps_failing_is_given_up_and_leaves_the_earlier_probe(fleet, monkeypatch) -> None:
    for name in ("POLL_INTERVAL_S", "MIN_INTERVAL_S", "RENEWAL_INTERVAL_S"):
        monkeypatch.setattr(weights_probe, name, 0.001)
    async with fleet() as ours:
        worker = ours.workers[0]
        worker.weights_probes, worker.probe_failures = 0, [500] * 100
        await restart(ours, 1)
        stream = await ours.begin(tokens=10_000)
        await eventually(lambda: worker.weights_probes and known(ours, 0).probe_due_at == math.inf)
        assert known(ours, 0).lifecycle.identity.compare(known(ours, 1).lifecycle.identity) is Match.EQUAL
        assert worker.weights_probes == weights_probe.MAX_FAILED_PROBES
        stream.cancel()


async def test_start_of_a_worker_shows_an_update_of_the_others_that_had_no_version(fleet, monkeypatch) -> None:
    for name in ("POLL_INTERVAL_S", "MIN_INTERVAL_S", "RENEWAL_INTERVAL_S"):
        monkeypatch.setattr(weights_probe, name, 0.001)
    async with fleet() as ours:
        ours.workers[0].logprob_shift = 3.0
        await restart(ours, 1)
        stream = await ours.begin(tokens=10_000)
        await eventually(lambda: known(ours, 0).lifecycle.identity.differs_from(known(ours, 1).lifecycle.identity))
        stream.cancel()


async def test_update_without_a_version_is_found_after_its_pause(fleet, monkeypatch) -> None:
    monkeypatch.setattr(weights_probe, "POLL_INTERVAL_S", 0.001)
    async with fleet() as ours:
        stream, paused = await ours.begin(tokens=10_000), ours.workers[1]
        paused.paused = paused.unready = True
        await eventually(lambda: known(ours, 1).probe_due_at < math.inf)
        assert paused.weights_probes == weights_probe.RUNS
        paused.logprob_shift = 3.0
        paused.paused = paused.unready = False
        await eventually(lambda: known(ours, 0).lifecycle.identity.differs_from(known(ours, 1).lifecycle.identity))
        await ours.workers[0].die()
        assert "weights on which it began" in (await stream).message and ours.tries == [1, 0]


async def test_probe_expires_only_on_a_worker_that_generates_and_its_stream_continues(fleet, monkeypatch) -> None:
    for name in ("POLL_INTERVAL_S", "MIN_INTERVAL_S", "RENEWAL_INTERVAL_S"):
        monkeypatch.setattr(weights_probe, name, 0.001)
    async with fleet() as ours:
        busy, idle = ours.workers
        known(ours, 0).probe_due_at = known(ours, 1).probe_due_at = math.inf  # the other's start may have asked for one
        stream = await ours.begin(tokens=10_000)
        busy.logprob_shift = 3.0
        await eventually(lambda: known(ours, 0).lifecycle.identity.differs_from(known(ours, 1).lifecycle.identity))
        assert idle.weights_probes == weights_probe.RUNS and not stream.done()
        stream.cancel()


@pytest.mark.parametrize(
    ("shifts", "tries", "expected"),
    [
        ([0.0], [1, 1], set()),
        ([0.2], [1, 1], {"unknown_weights"}),
        ([3.0], [1, 0], None),
        ([3.0, 0.0], [1, 0, 1], set()),
    ],
    ids=["unchanged", "slightly changed", "another model", "beside an unchanged one"],
)
async def test_idle_worker_with_an_expired_probe_is_probed_before_a_stream_resumes_there(
    fleet, monkeypatch, shifts, tries, expected
) -> None:
    monkeypatch.setattr(weights_probe, "RESUME_TIMEOUT_S", 60.0)
    async with fleet(1 + len(shifts)) as ours:
        marks = marks_of_responses(ours)
        stream = await ours.begin()
        for group, shift in enumerate(shifts, start=1):
            ours.workers[group].logprob_shift = shift
            known(ours, group).probed_at -= weights_probe.RENEWAL_INTERVAL_S
        await ours.workers[0].die()
        if expected is None:
            assert "weights on which it began" in (await stream).message
        else:
            assert await stream == RIGHT and marks == [expected]
        assert ours.tries == tries
        assert any(shifts) or ours.workers[1].weights_probes == weights_probe.RUNS + 1


@pytest.mark.parametrize("shift", [0.2, 3.0], ids=["slightly changed", "another model"])
async def test_stream_of_a_removed_worker_returns_if_an_expired_probe_was_wrong(fleet, monkeypatch, shift) -> None:
    monkeypatch.setattr(weights_probe, "RESUME_TIMEOUT_S", 60.0)
    async with fleet() as ours:
        marks = marks_of_responses(ours)
        stream = await ours.begin()
        ours.workers[0].hangs = True
        ours.workers[1].logprob_shift = shift
        known(ours, 1).probed_at -= weights_probe.RENEWAL_INTERVAL_S
        ours.registry.leave(known(ours, 0))
        await ours.failover.drainer.migrate_away(0)
        ours.workers[0].hangs = False
        assert await stream == RIGHT and ours.tries == [2, 0] and marks == [set()]


async def test_stream_is_marked_if_a_later_probe_shows_that_it_has_moved_to_other_weights(fleet, monkeypatch) -> None:
    monkeypatch.setattr(weights_probe, "POLL_INTERVAL_S", 0.001)
    async with fleet() as ours:
        stream = await ours.begin(tokens=10_000)
        (request,) = ours.failover.dispatcher.in_flight.values()
        ours.workers[1].logprob_shift = 3.0
        await ours.workers[0].die()
        await eventually(lambda: request.entry.redirects and request.entry.had_token)
        known(ours, 1).probe_due_at = -math.inf
        await eventually(lambda: "unknown_weights" in request.entry.marks)
        stream.cancel()


@pytest.mark.parametrize("is_planned", [False, True], ids=["crash", "removal"])
@pytest.mark.parametrize("probe", ["timed out", "refused", "not taken", "noisy"])
async def test_stream_moves_unmarked_between_pods_with_equal_files_whatever_their_probes(
    fleet, monkeypatch, probe: str, is_planned: bool
) -> None:
    if probe == "timed out":
        monkeypatch.setattr(weights_probe, "JOIN_TIMEOUT_S", 0.0)
        monkeypatch.setattr(weights_probe, "TIMEOUT_S", 0.0)
    async with fleet(2, NAMED_FILES | {"enable_memory_saver": probe == "not taken"}) as ours:
        ours.workers[1].probe_failures = [400] if probe == "refused" else []
        ours.workers[1].logprob_shift = 3.0 if probe == "noisy" else 0.0
        await restart(ours, 1)
        marks = marks_of_responses(ours)
        stream = await ours.begin()
        if is_planned:
            ours.workers[0].hangs = True
            ours.registry.leave(known(ours, 0))
            await ours.failover.drainer.migrate_away(0)
            ours.workers[0].hangs = False
        else:
            await ours.workers[0].die()
        assert await stream == RIGHT and ours.tries == [1, 1] and marks == [set()]


@pytest.mark.parametrize(("weights_id", "expected"), [("other", None), ("", {"unknown_weights"})])
async def test_pod_that_names_other_files_or_none_is_no_longer_equal(fleet, monkeypatch, weights_id, expected) -> None:
    monkeypatch.setattr(weights_probe, "TIMEOUT_S", 0.0)
    async with fleet(2, NAMED_FILES) as ours:
        ours.workers[1].updates[WEIGHTS_ID_FIELD] = weights_id
        await eventually(lambda: known(ours, 1).lifecycle.has_changed_weights_since(0.0))
        marks = marks_of_responses(ours)
        stream = await ours.begin()
        await ours.workers[0].die()
        if expected is None:
            assert (await stream).status == 500 and ours.tries == [1, 0]
        else:
            assert await stream == RIGHT and marks == [expected]


async def test_later_probe_of_a_pod_that_names_its_files_marks_no_stream(fleet, monkeypatch) -> None:
    monkeypatch.setattr(weights_probe, "POLL_INTERVAL_S", 0.001)
    async with fleet(2, NAMED_FILES) as ours:
        stream = await ours.begin(tokens=10_000)
        (request,) = ours.failover.dispatcher.in_flight.values()
        target = known(ours, 1).lifecycle
        before = target.identity
        ours.workers[1].logprob_shift = 0.2
        await ours.workers[0].die()
        await eventually(lambda: request.entry.redirects and request.entry.had_token)
        known(ours, 1).probe_due_at = -math.inf
        await eventually(lambda: target.identity.probe is not before.probe)
        assert target.identity.files == before.files and not request.entry.marks
        stream.cancel()


async def test_probe_that_may_be_crashing_its_worker_is_given_up(fleet) -> None:
    async with fleet() as ours:
        worker = ours.workers[0]
        await worker.die()
        await eventually(lambda: ours.serving == [1])
        worker.weights_probes, worker.breaks_at_probe = 0, True
        await worker.start()
        await eventually(lambda: ours.serving == [0, 1])
        assert known(ours, 0).broken_probes == weights_probe.MAX_BROKEN_PROBES
        probes = worker.weights_probes
        await restart(ours, 0)
        assert worker.weights_probes == probes > 0


# ---- adapters --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "adapters"),
    [
        ({"model": "m"}, []),
        ({"model": "m", "lora_path": [None, "b", "a", "b"]}, ["b", "a"]),
        ({"model": "m:a", "lora_path": "b"}, ["a"]),
        ({"model": "m: ", "lora_path": "b"}, ["b"]),
        ({"model": "any:team:v1"}, ["team:v1"]),
        ({"model": "s3://bucket/m", "lora_path": "b"}, ["b"]),
        ({"model": "s3://bucket/m:team:v1"}, ["team:v1"]),
    ],
)
def test_relay_mode_reads_the_adapters_as_sglang_does(fields: dict[str, object], adapters: list[str]) -> None:
    assert [*adapters_of(fields, ["m", "s3://bucket/m"])] == adapters


async def load_adapter(ours: Fleet, *groups: int) -> None:
    for group in groups:
        ours.workers[group].adapters.add("a")
    await eventually(lambda: all("a" in known(ours, group).lifecycle.adapters for group in groups))


@streamed_or_not
async def test_requests_for_an_adapter_avoid_the_worker_that_has_lost_it(fleet, stream: bool) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0, 1)
        await restart(ours, 0)
        assert await asyncio.gather(*(ours.ask(stream, 2, adapter="a") for _ in range(24))) == [RIGHT] * 24
        assert ours.tries == [0, 24]
        assert [await ours.ask(stream, 2) for _ in range(2)] == [RIGHT] * 2 and ours.tries == [1, 25]


@streamed_or_not
async def test_adapter_that_no_poll_has_shown_yet_is_found(fleet, monkeypatch, stream: bool) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 60.0)
    async with fleet(3, LORA) as ours:
        ours.workers[2].adapters.add("a")
        assert await ours.ask(stream, 2, adapter="a") == RIGHT and ours.tries[2] == 1


@streamed_or_not
async def test_client_gets_the_refusal_of_an_adapter_that_no_worker_has(fleet, stream: bool) -> None:
    async with fleet(6, LORA, error_budget=1) as ours:
        result = await ours.ask(stream, adapter="typo")
        assert result.status == 400 and "never been loaded" in result.message
        assert sum(ours.tries) == 4 and not ours.failovers


@pytest.mark.slow
async def test_evicted_adapter_still_counts_and_an_unloaded_one_costs_one_try(fleet) -> None:
    async with fleet(info=LORA | {"max_host_loras": 1}) as ours:
        await load_adapter(ours, 0, 1)
        ours.workers[0].evicted.add("a")
        ours.workers[0].adapters.add("b")
        await eventually(lambda: "b" in known(ours, 0).lifecycle.adapters)
        assert [await ours.ask(tokens=2, adapter="a") for _ in range(4)] == [RIGHT] * 4 and ours.tries == [2, 2]
        ours.workers[0].adapters.remove("a")
        assert [await ours.ask(tokens=2, adapter="a") for _ in range(4)] == [RIGHT] * 4 and ours.tries == [3, 6]


async def test_requests_follow_an_adapter_that_is_unloaded_and_then_loaded_on_another_worker(fleet) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0)
        ours.workers[0].evicted.add("a")  # SGLang would load the old files again
        ours.workers[0].adapters.add("b")
        await eventually(lambda: "b" in known(ours, 0).lifecycle.adapters)
        await load_adapter(ours, 1)
        assert [await ours.ask(tokens=2, adapter="a") for _ in range(4)] == [RIGHT] * 4 and ours.tries == [0, 4]


async def test_request_waits_for_the_only_worker_with_its_adapter_while_that_is_suspect(fleet) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0)
        ours.workers[0].ends = True
        await eventually(lambda: ours.serving == [1])
        result = ours.ask(tokens=2, adapter="a")
        await eventually(lambda: len(ours.failover.dispatcher.waiting))
        assert await ours.ask(tokens=2) == RIGHT, "it keeps no other request waiting"
        ours.workers[0].ends = False
        assert await result == RIGHT and ours.tries == [1, 1]


async def test_request_waits_for_its_adapters_restart_and_is_refused_after_its_unload(fleet) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0)
        await restart(ours, 0)
        result = ours.ask(tokens=2, adapter="a")
        await eventually(lambda: len(ours.failover.dispatcher.waiting))
        await load_adapter(ours, 0)
        assert await result == RIGHT
        ours.workers[0].lora.unload("a")
        await eventually(lambda: not known(ours, 0).lifecycle.adapters["a"].is_served)
        assert (await ours.ask(tokens=2, adapter="a")).status == 400 and ours.tries == [1, 0]


@pytest.mark.parametrize(("adapter", "expected"), [("a", {"unknown_weights"}), (None, set())])
async def test_failover_is_marked_if_the_stream_has_an_adapter_that_may_be_retrained(fleet, adapter, expected) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0, 1)
        marks = marks_of_responses(ours)
        stream = await ours.begin(adapter=adapter)
        await ours.workers[0].die()
        assert await stream == RIGHT and ours.tries == [1, 1]
        assert await ours.ask(tokens=2, adapter=adapter) == RIGHT
        assert marks == [expected, set()]


async def load_files(ours: Fleet, *files: str) -> None:
    """Give each pod its files for the adapter, by a direct call."""
    for worker, digest in zip(ours.workers, files, strict=True):
        worker.lora.unload("a")
        worker.lora.load("a", f"/{digest}")
    await eventually(lambda: all(known(ours, n).lifecycle.adapter_digest("a") == each for n, each in enumerate(files)))


async def test_stream_resumes_unmarked_on_the_pod_that_has_the_files_of_its_adapter(fleet) -> None:
    async with fleet(3, **PODS) as ours:
        await load_files(ours, "old", "old", "old")
        marks, stream = marks_of_responses(ours), await ours.begin(tokens=200, adapter="a")
        await load_files(ours, "old", "new", "old")
        await ours.workers[0].die()
        assert await stream == RIGHT and ours.tries == [1, 0, 1] and marks == [set()]


@pytest.mark.parametrize("is_polled", [True, False])
async def test_stream_of_a_lost_pod_ends_with_an_error_if_its_adapter_was_replaced(fleet, is_polled: bool) -> None:
    async with fleet(**PODS) as ours:
        await load_files(ours, "old", "old")
        stream = await ours.begin(tokens=1000, adapter="a")
        other = ours.workers[1].lora
        if is_polled:
            await load_files(ours, "old", "new")
        else:  # the router learns of it only from the refusal
            other.loaded["a"] = ServedAdapter("/new", digest="new")
        await ours.workers[0].die()
        result = await stream
        assert result.status == 500 and "adapter 'a' was replaced" in result.message
        assert not ours.workers[1].adapters_used


async def test_new_request_gets_the_files_that_the_router_has_not_seen_yet(fleet) -> None:
    async with fleet(1, **PODS) as ours:
        await load_files(ours, "old")
        ours.workers[0].lora.loaded["a"] = ServedAdapter("/new", digest="new")
        assert await ours.ask(tokens=2, adapter="a") == RIGHT
        assert ours.tries == [2] and ours.workers[0].adapters_used == ["new"]


@pytest.mark.parametrize(("files", "tries"), [("old", [1, 1]), ("new", [1, 0])])
async def test_drain_moves_a_stream_to_its_kv_only_if_that_pod_has_equal_files(fleet, files: str, tries) -> None:
    async with fleet(**PODS) as ours:
        await load_files(ours, "old", "old")
        stream = await ours.begin(tokens=200, adapter="a")
        await load_files(ours, "old", files)
        drain(ours, 0, 0.0)
        await ours.failover.drainer.migrate_away(0)
        assert await stream == RIGHT and ours.tries == tries


@pytest.mark.slow
async def test_drain_leaves_a_stream_on_the_only_worker_with_its_adapter(fleet) -> None:
    async with fleet(info=LORA) as ours:
        await load_adapter(ours, 0)
        stream = await ours.begin(tokens=150, adapter="a")
        drain(ours, 0, 0.0)
        assert await ours.failover.drainer.migrate_away(0) == 1
        assert await stream == RIGHT and ours.tries == [1, 0]
