"""Fleets of pods with the real controllers, with and without siblings (`siblings_fleet`)."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import Any

import pytest

from kevlar_testing.sim import siblings_fleet
from kevlar_testing.sim import siblings_rules as rules
from kevlar_testing.sim import siblings_scenarios as scenarios
from kevlar_testing.sim.controllers_replica import Poison
from kevlar_testing.sim.siblings_fleet import NO_RETRIES, SMG, ClientRequest, Fleet, Router, play_fleet
from kevlar_testing.sim.siblings_pod import Pod
from kevlar_testing.sim.stall_world import TOKEN_S
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.batch_sizes import BatchSize
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.fleet import stays_as_suspect
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.stall import QuietTime
from sglang_kevlar.core.trials import SuspectTrials
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.server import outcome
from sglang_kevlar.server.fleet import _GiveBack
from sglang_kevlar.siblings import borrower, lender, source
from sglang_kevlar.siblings.borrower import Borrower
from sglang_kevlar.siblings.lender import Lender
from sglang_kevlar.siblings.protocol import Cancel, Offer, Return
from sglang_kevlar.siblings.server_plugin import SiblingsPlugin
from sglang_kevlar.siblings.source import SiblingChannel, SiblingGroups

pytestmark = pytest.mark.gate
slow = pytest.mark.slow
both_routers = pytest.mark.parametrize("router", [SMG, NO_RETRIES], ids=["smg", "no retries"])

#: each with the size, the seed and the router that the gate tier runs
SCENARIOS = {
    scenarios.crashes: (6, 0, NO_RETRIES),
    scenarios.crashes_near_capacity: (6, 0, SMG),
    scenarios.crashes_from_load: (5, 3, SMG),
    scenarios.rollout: (4, 1, NO_RETRIES),
    scenarios.poison_requests: (5, 1, SMG),
    scenarios.pauses: (4, 0, NO_RETRIES),
    scenarios.lost_lenders: (5, 1, SMG),
    scenarios.long_loans: (4, 0, SMG),
    scenarios.faulty_pods: (4, 1, SMG),
}
#: How much longer than without siblings a lender's clients may wait. Loans do not yield to them at once.
LENDERS_DELAY_S = lender.RETURN_LOANS_AFTER_S + 1
each_scenario = pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)


def check_is_never_worse(*runs: scenarios.Comparison) -> None:
    """Failures are summed over the runs. The router chooses by load, so a fault meets other requests in each fleet."""
    for run in runs:
        check_bounds(run)
    more_failed = sum(run.ours.failed - run.alone.failed for run in runs)
    more_stalled = sum(run.ours.stalled - run.alone.stalled for run in runs)
    assert more_failed <= 0, "more requests fail than without siblings"
    assert more_failed + more_stalled <= 0, "more would fail if clients had timeouts"
    assert any(run.ours.coverage["lent"] for run in runs), "nothing is lent"


def check_bounds(run: scenarios.Comparison) -> None:
    ours, alone, borrowers, lenders = run
    assert ours.requests == alone.requests
    assert (ours.errors["poison"], alone.errors["poison"]) == (0, 0), "an innocent request is refused as poison"
    for with_siblings, without in zip(ours.poisoned_pods, alone.poisoned_pods, strict=True):
        assert with_siblings <= without + 1, "a poison request takes down more than one further pod"
    assert borrowers.ours.mean_s <= borrowers.alone.mean_s, "the borrowers' clients wait longer"
    assert lenders.ours.p99_s <= lenders.alone.p99_s + LENDERS_DELAY_S, "the lenders' clients wait for loans"


@each_scenario
def test_no_more_requests_fail_in_a_small_fleet_than_without_siblings(scenario: scenarios.Sized) -> None:
    check_is_never_worse(scenarios.compare(scenario, *SCENARIOS[scenario]))


@slow
@pytest.mark.timeout(1800)
@both_routers
@each_scenario
def test_no_more_requests_fail_among_100_pods_than_without_siblings(scenario: scenarios.Sized, router: Router) -> None:
    check_is_never_worse(scenarios.compare(scenario, 100, 3 if router is SMG else 0, router))


@slow
@pytest.mark.timeout(1800)
@both_routers
@each_scenario
def test_no_more_requests_fail_with_further_seeds(scenario: scenarios.Sized, router: Router) -> None:
    check_is_never_worse(*(scenarios.compare(scenario, 12, seed, router) for seed in range(4)))


@pytest.mark.parametrize("size", [6, pytest.param(100, marks=slow)])
def test_nothing_is_lent_while_nothing_fails(size: int) -> None:
    result = play_fleet(partial(scenarios.calm, size=size))
    assert not result.failed and not result.coverage["lent"]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("size", "seeds"), [(8, 1), pytest.param(8, 60, marks=slow), pytest.param(100, 1, marks=slow)], ids=str
)
def test_the_invariants_hold_whatever_happens_to_borrowers_and_lenders(size: int, seeds: int) -> None:
    for seed in range(seeds):
        play_fleet(partial(scenarios.mixed_faults, size=size), seed, NO_RETRIES if seed % 2 else SMG)


# ---- each rule has a scenario, which catches its broken variant


def returning(value: Any) -> Any:
    return lambda *_: value


def ignoring_offers(self: SiblingGroups, sibling: Any, disconnect: Any, real: Any = SiblingGroups.on_disconnected):
    sibling.offer = Offer()
    real(self, sibling, disconnect)


def ignoring_cancels(self: Lender, client: Any, message: Any, real: Any = Lender.on_client_message) -> None:
    if not isinstance(message, Cancel):
        real(self, client, message)


async def yielding_at_once(self: Lender, real: Any = Lender.poll) -> None:
    await real(self)
    for request in self._returning:
        self.hand_back(request)


def counting_all(journal: Journal, group: int, epoch: int, counted: bool, real: Any = Journal.fence) -> Any:
    return real(journal, group, epoch, True)


def only_own_suspects(self: _GiveBack, request: Any) -> bool:
    return stays_as_suspect(self._dispatcher.detector.standing(request))


LOAD, GOES_ON = "load crashes one pod after the other", "has gone on after it took a lender down"
POISON = rules.poison_comes_to_a_borrower
HANG = partial(POISON, how="hangs")
NO_LIMIT = borrower, "_limit_after", returning(BatchSize())
NEVER_SETTLED = Borrower, "_settle_broken_link", returning(None)
NO_SHORTAGE = Lender, "_shortage", returning((0, 0))
STAYS_QUEUED = Lender, "_queued_loans", returning([])
#: by rule: its scenario, what breaks the rule, and the violation that follows
RULES: dict[str, tuple[Any, tuple[Any, str, Any], str]] = {
    "starts at once": (rules.two_borrowers_want_the_last_places, (Lender, "_fits", returning(True)), "lender's queue"),
    "own requests first": (
        rules.own_request_waits_for_a_long_prefill,
        (Lender, "_takes_requests", returning(True)),
        "passes one",
    ),
    "streams first": (rules.long_stream_waits_for_kv, (Lender, "_streams_wait", returning(False)), "a stream waits"),
    "loans go home": (
        rules.long_loans_fill_a_lender,
        (Lender, "_lacks_own_replica", returning(True)),
        "beside an idle borrower",
    ),
    "not to a faulty replica": (
        rules.loan_has_crashed_its_faulty_replica,
        (Borrower, "_may_return", returning(True)),
        "the replica that fails on it",
    ),
    "loans yield places": (rules.lender_needs_what_it_has_lent, NO_SHORTAGE, "waits for loans"),
    "loans yield KV": (partial(rules.lender_needs_what_it_has_lent, lacks_kv=True), NO_SHORTAGE, "waits for loans"),
    "a queued loan yields": (rules.lender_retracts_a_loan, STAYS_QUEUED, "waits for loans"),
    "a queued loan goes home": (
        partial(rules.lender_retracts_a_loan, is_borrower_back=True),
        STAYS_QUEUED,
        "beside its idle replica",
    ),
    "only the needed loans yield": (
        rules.lender_needs_what_it_has_lent,
        (Lender, "_lacks_own_replica", returning(False)),
        "more loans yield",
    ),
    "a loan yields after an output": (
        rules.poison_hangs_a_lender_that_has_a_queue,
        (Lender, "poll", yielding_at_once),
        GOES_ON,
    ),
    "a silent borrower is no evidence": (rules.frontend_freezes_under_loans, NEVER_SETTLED, "stranded"),
    "a broken link is dialled again": (rules.frontend_freezes_under_loans, (source, "REDIALS", 0), "stranded"),
    "a silent lender is not lost": (
        partial(rules.frontend_freezes_under_loans, is_lenders=True),
        NEVER_SETTLED,
        "stranded",
    ),
    "a hung replica clears nobody": (
        rules.link_breaks_as_poison_hangs_the_lender,
        (borrower, "_makes_progress", returning(True)),
        GOES_ON,
    ),
    "given back after a lost server": (
        rules.lender_is_lost_whole,
        (Borrower, "is_suspect", Borrower._suspected_of),
        "kept from its router",
    ),
    "a stream stays after a lost server": (
        rules.poison_ends_whole_containers,
        (Borrower, "_suspected_of", returning([])),
        GOES_ON,
    ),
    "a suspect of two pods is not given back": (
        partial(rules.poison_ends_whole_containers, has_crashed_home=True),
        (Borrower, "is_suspect", returning(False)),
        GOES_ON,
    ),
    "load on the borrower": (
        rules.long_prompts_run_out_of_memory,
        (Borrower, "_may_repeat_crash", returning(False)),
        LOAD,
    ),
    "load on a lender": (
        partial(rules.long_prompts_run_out_of_memory, is_borrower_killed=True),
        (lender, "is_from_load", returning(False)),
        LOAD,
    ),
    "half the prefill": (rules.streams_would_make_the_same_prefill, NO_LIMIT, LOAD),
    "half the decode step": (rules.streams_would_make_the_same_decode_step, NO_LIMIT, LOAD),
    "half the decode step for all borrowers": (
        partial(rules.streams_would_make_the_same_decode_step, borrowers=3, on_lender=0),
        (lender, "_keeps_batch_limit", returning(True)),
        LOAD,
    ),
    "half the decode step with own arrivals": (
        rules.own_requests_come_on_top_of_the_loans,
        (Lender, "_return_loan_for_arrival", returning(None)),
        LOAD,
    ),
    "a trial is at home": (rules.suspect_needs_a_trial, (Borrower, "is_unlendable", Borrower.is_suspect), "is lent"),
    "no loan during a trial": (rules.lender_tries_a_suspect, (SuspectTrials, "is_trying", False), "a trial takes"),
    "one lender at most": (POISON, (Borrower, "_suspected_of", returning([])), GOES_ON),
    "not given back": (POISON, (_GiveBack, "_is_suspect", only_own_suspects), GOES_ON),
    "a hung lender is drained": (
        partial(HANG, meanwhile=lambda fleet, pod: fleet.spawn(pod.drain(1))),
        (lender, "_stall_of", returning(None)),
        GOES_ON,
    ),
    "a hung lender is killed": (
        partial(HANG, meanwhile=lambda fleet, pod: pod.kill_rank()),
        (lender, "_stall_of", returning(None)),
        GOES_ON,
    ),
    "a hung lender is cut off": (
        partial(HANG, meanwhile=lambda fleet, pod: fleet.network.cut_links_of(pod)),
        (SiblingGroups, "on_disconnected", ignoring_offers),
        GOES_ON,
    ),
    "a call has one lender": (partial(POISON, copies=4), (Borrower, "_only_lender_for", returning(None)), GOES_ON),
    "a call stays together": (partial(POISON, copies=12), (Borrower, "_note_suspect_calls", returning(None)), GOES_ON),
    "a lent call is not given back": (partial(HANG, copies=12), (_GiveBack, "_on_siblings", returning(())), GOES_ON),
    "a quiet lender takes nothing": (rules.pods_pause_together, (QuietTime, "reported_s", returning(0)), "pauses too"),
    "no retry after the last failover": (
        rules.poison_uses_up_its_failovers,
        (outcome, "as_told_to_routers", lambda failure: failure),
        GOES_ON,
    ),
    "warm-up": (rules.new_version_crashes, (SiblingsPlugin, "_why_not_borrow", returning("")), "becomes ready"),
    "returns are bounded": (rules.lender_returns_everything, (borrower, "MAX_RETURNS", math.inf), "circles"),
    "each lender is asked once for an adapter": (
        rules.one_lender_has_each_adapter,
        (Borrower, "_usable_for", lambda self, request: [*self._usable()][:1]),
        "misses the lender",
    ),
    "both count KV alike": (
        rules.open_ended_stream_needs_more_kv_than_is_spare,
        (borrower, "MAX_RESERVED_TOKENS", 0),
        "known to lack KV",
    ),
    "broken links are bounded": (rules.links_break_under_a_stream, (borrower, "MAX_RETURNS", math.inf), "circles"),
    "lost lenders are bounded": (
        rules.lenders_are_lost_under_a_stream,
        (borrower, "MAX_LOST_LENDERS", 9),
        "to the next",
    ),
    "lost lenders cost no failover": (
        rules.lenders_are_lost_under_a_stream,
        (Journal, "fence", counting_all),
        "used up",
    ),
    "aborts reach the lender": (rules.client_leaves, (Lender, "on_client_message", ignoring_cancels), "left behind"),
    "only without a replica": (
        rules.client_leaves,
        (ConnectedGroups, "is_borrowing", lambda groups: bool(groups.borrowed)),
        "while its replica is healthy",
    ),
}


def play_rule(rule: str) -> None:
    scenario, _, _ = RULES[rule]
    play_fleet(scenario, router=NO_RETRIES if rule.startswith(("load", "half")) else SMG)


@pytest.mark.parametrize("rule", RULES)
def test_a_rule_holds(rule: str) -> None:
    play_rule(rule)


@pytest.mark.parametrize("rule", RULES)
def test_a_broken_rule_is_caught(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    _, variant, violation = RULES[rule]
    monkeypatch.setattr(*variant)
    with pytest.raises(AssertionError, match=violation):
        play_rule(rule)


@pytest.mark.parametrize(("router", "pods"), [(NO_RETRIES, 1), (SMG, SMG.tries)], ids=["no retries", "smg"])
def test_lent_poison_that_ends_whole_containers_spares_its_borrower(router: Router, pods: int) -> None:
    """Each of the router's tries takes one pod down, as it does at any healthy pod without siblings."""

    async def scenario(fleet: Fleet) -> None:
        borrower, *_ = await fleet.start(8)
        fleet.containers_die_whole = True
        borrower.kill_rank()
        poison = fleet.send_poison(Poison("aborts", None), borrower)
        await fleet.until(lambda: poison.error, "the router gives up")
        assert len(poison.victims) <= pods and borrower not in poison.victims

    play_fleet(scenario, router=router)


# ---- stalls

HANG_S = 25


@pytest.fixture
def real_hang_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(siblings_fleet, "HANG_TIMEOUT_S", KevlarArgs().hang_timeout)


async def begin_streams(fleet: Fleet, pod: Pod, count: int, tokens: int, prompt: int) -> list[ClientRequest]:
    streams = [fleet.new_request(tokens, prompt) for _ in range(count)]
    for stream in streams:
        fleet.send(stream, pod)
    await fleet.until(lambda: all(each.has_token for each in streams), "the streams begin")
    await asyncio.sleep(2)
    return streams


async def longest_stall_s(fleet: Fleet, streams: list[ClientRequest], seconds: float) -> float:
    """Within the next seconds, after which the clients leave."""
    for stream in streams:
        stream.longest_wait_s = 0
    await asyncio.sleep(seconds)
    assert not any(stream.error for stream in streams)
    for stream in streams:
        fleet.leave(stream)
    return max(stream.longest_wait_s for stream in streams)


@pytest.mark.usefixtures("real_hang_timeout")
def test_a_stream_that_a_lender_returns_leaves_its_stalled_replica_again() -> None:
    async def scenario(fleet: Fleet) -> None:
        home, other = await fleet.start(2)
        streams = await begin_streams(fleet, home, 4, tokens=600, prompt=32)
        home.stall(HANG_S)
        other.siblings.lender._fits = returning(False)
        fleet.loop.call_later(4, delattr, other.siblings.lender, "_fits")
        assert await longest_stall_s(fleet, streams, HANG_S + 2) <= 7
        assert all(stream.loans > 1 for stream in streams)

    play_fleet(scenario)


@pytest.mark.usefixtures("real_hang_timeout")
def test_new_requests_get_only_the_places_that_the_streams_of_a_stalled_replica_do_not_need() -> None:
    async def scenario(fleet: Fleet) -> None:
        async def send_new_requests() -> None:
            for request in new_requests:
                await asyncio.sleep(0.5)
                fleet.send(request, home)

        home, _ = await fleet.start(2)
        streams = await begin_streams(fleet, home, 6, tokens=600, prompt=4000)
        new_requests = [fleet.new_request(200, 32) for _ in range(12)]
        home.stall(HANG_S)
        fleet.spawn(send_new_requests())
        assert await longest_stall_s(fleet, streams, HANG_S + 2) <= 12
        assert sum(request.has_token and request.loans > 0 for request in new_requests) == fleet.engine.places - 6

    play_fleet(scenario)


@pytest.mark.usefixtures("real_hang_timeout")
@pytest.mark.parametrize(("stall_s", "most_s"), [(4, 6), (HANG_S, 15)], ids=["a pause", "a hang"])
def test_long_contexts_leave_a_stalled_lender_gradually(stall_s: float, most_s: float) -> None:
    async def scenario(fleet: Fleet) -> None:
        fleet.restart_s = 8
        home, other = await fleet.start(2)
        streams = await begin_streams(fleet, home, 6, tokens=1000, prompt=4000)
        home.kill_rank()
        await fleet.until(lambda: home.is_ready and home.actor.groups.count_borrowed() == 6, "the replica is back")
        home.known[0].lifecycle.prefill_time.token_s = TOKEN_S  # as a rank would report it
        await asyncio.sleep(25)  # until no stream is a suspect
        other.stall(stall_s)
        assert await longest_stall_s(fleet, streams, HANG_S + 2) <= most_s

    play_fleet(scenario)


@pytest.mark.usefixtures("real_hang_timeout")
def test_streams_return_from_a_stalled_lender_to_their_drained_replica() -> None:
    async def scenario(fleet: Fleet) -> None:
        home, other = await fleet.start(2)
        streams = await begin_streams(fleet, home, 2, tokens=600, prompt=32)
        fleet.spawn(home.drain(50))
        await asyncio.sleep(10)
        assert home.actor.groups.count_borrowed() == 2
        other.stall(HANG_S)
        assert await longest_stall_s(fleet, streams, HANG_S + 2) <= 5

    play_fleet(scenario)


@pytest.mark.usefixtures("real_hang_timeout")
def test_a_request_that_was_lent_after_the_lender_hung_returns_to_its_recovered_replica() -> None:
    async def scenario(fleet: Fleet) -> None:
        home, other = await fleet.start(2)
        await begin_streams(fleet, other, 1, tokens=100, prompt=32)
        home.stall(6)
        await asyncio.sleep(4.5)
        other.stall(HANG_S)
        await asyncio.sleep(0.6)
        fleet.send(request := fleet.new_request(10, 32), home)
        await fleet.until(lambda: request.error is not None, "the request ends")
        assert (request.error, request.loans) == ("", 1) and request.longest_wait_s <= 5

    play_fleet(scenario)


@pytest.mark.usefixtures("real_hang_timeout")
def test_a_pause_of_a_lender_leaves_no_suspects() -> None:
    async def scenario(fleet: Fleet) -> None:
        fleet.restart_s = 20
        home, other = await fleet.start(2)
        streams = await begin_streams(fleet, home, 2, tokens=600, prompt=32)
        for pod in (home, other):
            pod.stall(4)
            await asyncio.sleep(15)
        assert [stream.loans for stream in streams] == [1, 1] and not home.actor.groups.count_borrowed()
        home.kill_rank()
        assert await longest_stall_s(fleet, streams, fleet.restart_s + 2) <= 2

    play_fleet(scenario)


def test_a_sibling_with_other_weights_gets_no_request() -> None:
    async def scenario(fleet: Fleet) -> None:
        home, _ = await fleet.start(2)
        home.actor.groups.borrowing._identity = WeightsIdentity(fingerprint="one")
        for channel in home.actor.groups.borrowed.values():
            channel.lifecycle.identify(fingerprint="another")
        home.kill_rank()
        fleet.send(request := fleet.new_request(10, 32), home)
        await fleet.until(lambda: request.error is not None, "the request ends")
        assert home.actor.groups.borrowed and not fleet.loans

    play_fleet(scenario)


# ---- admin calls


def test_an_abort_ends_a_request_whose_return_has_just_arrived(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(fleet: Fleet) -> None:
        home, other = await fleet.start(2)
        other.siblings.lender._fits = returning(False)

        def put(channel: SiblingChannel, message: Any, real: Any = SiblingChannel.put) -> bool:
            is_taken = real(channel, message)
            if isinstance(message, Return):
                home.actor.abort(home.actor.make_abort(abort_all=True))
            return is_taken

        monkeypatch.setattr(SiblingChannel, "put", put)
        home.kill_rank()
        fleet.send(request := fleet.new_request(10, 32), home)
        await fleet.until(lambda: request.error is not None, "the request ends")
        assert (request.error, request.loans) == ("aborted", 1)

    play_fleet(scenario)


def test_a_recalled_stream_stays_until_the_pause_begins_and_resumes_if_it_never_does() -> None:
    from sglang.srt.managers.io_struct import PauseGenerationReqInput  # after the fakes have prepared SGLang's import

    async def scenario(fleet: Fleet) -> None:
        home, _ = await fleet.start(2)
        home.kill_rank()
        fleet.send(request := fleet.new_request(100, 32), home)
        await fleet.until(lambda: request.has_token, "the stream runs on the lender")
        await home.actor.before_control(PauseGenerationReqInput(mode="in_place"))
        assert not home.actor.groups.count_borrowed()
        await fleet.until(home.actor.groups.count_borrowed, "the stream is lent again", timeout_s=10)

    play_fleet(scenario)
