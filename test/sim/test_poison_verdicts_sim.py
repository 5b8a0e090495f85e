"""In a fleet, a faulty pod gets no innocent request refused, and real poison costs one more crash at most."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
from msgspec.structs import replace

from kevlar_testing.sim import siblings_fleet
from kevlar_testing.sim.controllers_replica import Job, Poison, Replica
from kevlar_testing.sim.faulty_pods import break_pod, repair_pod
from kevlar_testing.sim.siblings_fleet import NO_RETRIES, REACTION_S, SMG, ClientRequest, Fleet, play_fleet
from kevlar_testing.sim.siblings_pod import Pod
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.feature_switches import SAFE_MODE_CRASHES
from sglang_kevlar.core.heartbeat import Observation, Phase
from sglang_kevlar.core.proof import MAX_SECOND_OPINION_WAIT_S

pytestmark = pytest.mark.gate
slow = pytest.mark.slow

PROMPT_TOKENS = 128
#: shorter than the time after which a pod gives its requests back
RESTART_S = 2.0
FAULTS = {
    "aborts in prefill": Poison("aborts", None),
    "aborts in decode": Poison("aborts", 0),
    "hangs": Poison("hangs", None),
    "raises": Poison("raises", 0),
}
#: the gate tier has one crash and one exception
NAMES = ["aborts in prefill", "raises", *(pytest.param(name, marks=slow) for name in ("aborts in decode", "hangs"))]
each_fault = pytest.mark.parametrize("fault", NAMES, indirect=True)
with_and_without_siblings = pytest.mark.parametrize("has_siblings", [True, False], ids=["siblings", "no siblings"])


@pytest.fixture
def fault(request: pytest.FixtureRequest) -> Poison:
    return FAULTS[request.param]


async def start(fleet: Fleet, pods: int = 3) -> list[Pod]:
    fleet.restart_s = RESTART_S
    return await fleet.start(pods)


async def end_of(fleet: Fleet, request: ClientRequest) -> ClientRequest:
    await fleet.until(lambda: request.error is not None, "the request ends")
    return request


async def ask(fleet: Fleet, pod: Pod, prompt_tokens: int = PROMPT_TOKENS, is_stream: bool = False) -> ClientRequest:
    await fleet.until(lambda: pod.is_ready, "the pod is ready")
    fleet.send(request := fleet.new_request(50, prompt_tokens, is_stream=is_stream), pod)
    return await end_of(fleet, request)


def verdicts(pod: Pod) -> list[BlameVerdict]:
    incidents = pod.actor.dispatcher.detector._incidents.values()
    return [incident.verdict for incident in incidents if incident.group == 0]


def has_refused_poison(pod: Pod) -> bool:
    return pod.actor.dispatcher.detector.refused._has_entries()


def fill(pod: Pod, seconds: float) -> None:
    """It returns each loan, as if it lacked capacity."""
    pod.siblings.lender._takes_requests = lambda replica: False
    pod.loop.call_later(seconds, delattr, pod.siblings.lender, "_takes_requests")


# ---- a faulty pod


@each_fault
@with_and_without_siblings
@pytest.mark.parametrize("requests", [1, 6], ids=["quiet", "busy"])
def test_another_pod_serves_what_a_pod_fails_on_every_time(fault: Poison, has_siblings: bool, requests: int) -> None:
    async def scenario(fleet: Fleet) -> None:
        faulty, *_ = pods = await start(fleet)
        break_pod(faulty, fault)
        ended = await asyncio.gather(*(ask(fleet, faulty) for _ in range(requests)))
        assert [request.error for request in ended] == [""] * requests
        assert not any(map(has_refused_poison, pods))

    play_fleet(scenario, has_siblings=has_siblings)


@each_fault
def test_without_siblings_the_failure_of_a_canary_gives_503_after_two_crashes(fault: Poison) -> None:
    """Or after four, if the client has a token by then."""

    async def scenario(fleet: Fleet) -> None:
        faulty, *_ = await start(fleet)
        break_pod(faulty, fault)
        assert (await ask(fleet, faulty)).error == "no_group"
        assert verdicts(faulty)[0] is BlameVerdict.REPLICA and faulty.harm.total() == (
            2 if fault.from_length is None else 4
        )
        repair_pod(faulty)
        assert (await ask(fleet, faulty)).error == ""

    play_fleet(scenario, router=NO_RETRIES, has_siblings=False)


@pytest.mark.parametrize("steps", [8, 30, 60])
@pytest.mark.parametrize("is_stream", [True, False], ids=["streamed", "whole"])
def test_a_pod_that_aborts_after_some_decode_steps_of_any_request_blames_none(steps: int, is_stream: bool) -> None:
    async def scenario(fleet: Fleet) -> None:
        faulty, *_ = await start(fleet)
        break_pod(faulty, Poison("aborts", survives=steps))
        fleet.send(request := fleet.new_request(1000, PROMPT_TOKENS, is_stream=is_stream), faulty)
        assert (await end_of(fleet, request)).error in ("no_group", "") and not has_refused_poison(faulty)

    play_fleet(scenario, router=NO_RETRIES, has_siblings=False)


def test_a_stream_that_has_begun_outlives_the_first_failure_of_a_canary() -> None:
    """No router could retry it, and the fault may end, as in safe mode."""

    async def scenario(fleet: Fleet) -> None:
        faulty, *_ = await start(fleet)
        fleet.send(stream := fleet.new_request(500, PROMPT_TOKENS, is_stream=True), faulty)
        await asyncio.sleep(1)
        break_pod(faulty, FAULTS["aborts in prefill"])
        faulty.kill_rank()
        await fleet.until(lambda: BlameVerdict.REPLICA in verdicts(faulty), "the canary fails")
        repair_pod(faulty)
        assert (await end_of(fleet, stream)).error == ""

    play_fleet(scenario, router=NO_RETRIES, has_siblings=False)


@each_fault
@pytest.mark.parametrize("served", [PROMPT_TOKENS - 8, 3 * PROMPT_TOKENS], ids=["shorter", "longer"])
def test_a_canary_is_as_long_as_what_the_pod_used_to_serve(fault: Poison, served: int) -> None:
    async def scenario(fleet: Fleet) -> None:
        faulty, *_ = await start(fleet)
        await ask(fleet, faulty, served)
        break_pod(faulty, fault, from_tokens=100)
        assert (await ask(fleet, faulty)).error == "no_group"

    play_fleet(scenario, router=NO_RETRIES, has_siblings=False)


@each_fault
def test_a_canary_is_as_long_as_a_prompt_that_was_running_well_when_the_fault_began(fault: Poison) -> None:
    async def scenario(fleet: Fleet) -> None:
        faulty, *_ = await start(fleet)
        fleet.send(stream := fleet.new_request(500, PROMPT_TOKENS, is_stream=True), faulty)
        await asyncio.sleep(2)
        break_pod(faulty, fault, from_tokens=100)
        faulty.kill_rank()
        assert (await end_of(fleet, stream)).error == "no_group"

    play_fleet(scenario, router=NO_RETRIES, has_siblings=False)


@pytest.mark.parametrize("fault", ["aborts in prefill", "raises"], indirect=True)
def test_a_suspect_waits_for_a_sibling_and_its_success_counts_against_the_replica(fault: Poison) -> None:
    """The canaries pass. The siblings are full until the pod has all the evidence that it can get by itself."""

    async def scenario(fleet: Fleet) -> None:
        faulty, *others = await start(fleet)
        break_pod(faulty, fault, from_tokens=100)
        for pod in others:
            fill(pod, MAX_SECOND_OPINION_WAIT_S / 2)
        await asyncio.sleep(REACTION_S)
        request = await ask(fleet, faulty, is_stream=True)
        assert (request.error, request.loans) == ("", 1)
        await asyncio.sleep(REACTION_S)
        assert verdicts(faulty)[-1] is BlameVerdict.REPLICA and not has_refused_poison(faulty)

    play_fleet(scenario, router=NO_RETRIES)


def test_a_replica_that_raises_on_what_siblings_serve_is_in_an_unexplained_crash_loop() -> None:
    async def scenario(fleet: Fleet) -> None:
        faulty, *_ = await start(fleet)
        break_pod(faulty, FAULTS["raises"], from_tokens=100)
        for _ in range(SAFE_MODE_CRASHES):
            assert (await ask(fleet, faulty)).error == ""
        await asyncio.sleep(REACTION_S)
        assert any(switch.cause == "safe mode" for switch in faulty.switches[0].values())

    play_fleet(scenario, router=NO_RETRIES)


@each_fault
def test_a_borrower_checks_what_a_faulty_lender_says(fault: Poison) -> None:
    async def scenario(fleet: Fleet) -> None:
        borrower, lender = await start(fleet, 2)
        break_pod(lender, fault, from_tokens=100)
        borrower.kill_rank()
        fleet.send(request := fleet.new_request(50, PROMPT_TOKENS), borrower)
        await end_of(fleet, request)
        assert (request.error, request.victims) == ("", [lender])
        assert not has_refused_poison(borrower) and not has_refused_poison(lender)

    play_fleet(scenario, router=NO_RETRIES)


@pytest.mark.parametrize(("process", "leaves"), [("detokenizer", True), ("rank0", False)])
def test_a_loan_without_a_token_waits_for_the_verdict_on_a_hung_rank_but_not_on_a_hung_detokenizer(
    process: str, leaves: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(fleet: Fleet) -> None:
        def observe(replica: Replica, seen: Observation) -> None:
            if seen.beats:
                seen = Observation({process: replace(seen.beats["rank0"], phase=phase)})
            Pod.observe(lender, replica, seen)

        borrower, lender = await start(fleet, 2)
        phase = Phase.DETOKENIZE if process == "detokenizer" else Phase.FORWARD
        lender.observe = observe
        borrower.kill_rank()
        fleet.send(request := fleet.new_request(4, 4000), borrower)
        await fleet.until(lambda: fleet.loans, "the request is lent")
        lender.stall(20)
        await end_of(fleet, request)
        assert (request.error, request.longest_wait_s < 10) == ("", leaves)

    monkeypatch.setattr(siblings_fleet, "HANG_TIMEOUT_S", KevlarArgs().hang_timeout)
    play_fleet(scenario)


# ---- real poison

#: for each fault: the crashes until a server that is not in a fleet refuses a request that runs alone
CRASHES_WITHOUT_PROOF = {"aborts in prefill": 2, "aborts in decode": 3, "hangs": 2, "raises": 1}
Setup = Callable[[Fleet, list[Pod]], Awaitable[None]]


async def as_it_is(fleet: Fleet, pods: list[Pod]) -> None:
    pass


async def siblings_are_full_at_first(fleet: Fleet, pods: list[Pod], seconds: float = 25) -> None:
    for pod in pods[1:]:
        fill(pod, seconds)
    await asyncio.sleep(REACTION_S)


async def siblings_stay_full(fleet: Fleet, pods: list[Pod]) -> None:
    await siblings_are_full_at_first(fleet, pods, 1000)


async def siblings_die_whole(fleet: Fleet, pods: list[Pod]) -> None:
    def die(pod: Pod, job: Job) -> None:
        Pod.on_poisoned(pod, job)
        if pod.replica.is_hung:
            fleet.loop.call_later(1, pod.exit)
        else:
            pod.exit()

    for pod in pods[1:]:
        pod.on_poisoned = partial(die, pod)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("has_siblings", "setup"),
    [
        (False, as_it_is),
        (True, as_it_is),
        (True, siblings_are_full_at_first),
        (True, siblings_stay_full),
        (True, siblings_die_whole),
    ],
)
def test_poison_is_refused_after_one_more_crash_at_most(name: str, has_siblings: bool, setup: Setup) -> None:
    async def scenario(fleet: Fleet) -> None:
        pods = await start(fleet, 4)
        await setup(fleet, pods)
        poison = await end_of(fleet, fleet.send_poison(FAULTS[name], pods[0], is_stream=False))
        assert poison.error == "poison"
        assert len(poison.victims) <= CRASHES_WITHOUT_PROOF[name] + 1
        assert len({*poison.victims}) <= (2 if has_siblings else 1)

    play_fleet(scenario, router=SMG, has_siblings=has_siblings)


@with_and_without_siblings
def test_the_copies_of_a_prompt_that_raises_wait_for_the_verdict_on_the_first(has_siblings: bool) -> None:
    async def scenario(fleet: Fleet) -> None:
        home, *_ = await start(fleet, 4)
        poison = await end_of(fleet, fleet.send_poison(FAULTS["raises"], home, is_stream=False, copies=4))
        assert (poison.error, len(poison.victims)) == ("poison", 2)

    play_fleet(scenario, has_siblings=has_siblings)


@each_fault
def test_a_canary_is_too_short_for_poison_that_crashes_every_pod_by_its_length(fault: Poison) -> None:
    async def scenario(fleet: Fleet) -> None:
        home, *_ = pods = await start(fleet)
        for pod in pods:
            break_pod(pod, fault, from_tokens=100)
        await ask(fleet, home, 90)
        poison = await ask(fleet, home)
        assert (poison.error, {*poison.victims}) == ("poison", {home})

    play_fleet(scenario, has_siblings=False)
