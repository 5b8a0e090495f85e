"""One small scenario for each rule against cascades (`sglang_kevlar/siblings/README.md`), in `siblings_fleet`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kevlar_testing.sim.controllers_replica import LoadFault, Poison
from kevlar_testing.sim.faulty_pods import break_pod
from kevlar_testing.sim.load_scheduler import Engine
from kevlar_testing.sim.siblings_fleet import REACTION_S, ClientRequest, Fleet
from kevlar_testing.sim.siblings_pod import PASS_S, Pod
from kevlar_testing.sim.siblings_replica import is_lent
from sglang_kevlar.core.batch_sizes import BatchSize
from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.fleet import GIVE_BACK_AFTER_S
from sglang_kevlar.siblings.lender import RETURN_LOANS_AFTER_S

SMALL_POOL = Engine(places=8, pool_tokens=10_000)


async def _start(fleet: Fleet, pods: int, restart_s: float = 12.0) -> list[Pod]:
    fleet.restart_s = restart_s
    return await fleet.start(pods)


async def _streams(
    fleet: Fleet, pods: list[Pod], count: int, prompt: int = 32, tokens: int = 60
) -> list[ClientRequest]:
    """So many begin on each of the pods, one after the other."""
    requests = []
    for _ in range(count):
        for pod in pods:
            requests.append(fleet.new_request(tokens, prompt))
            fleet.send(requests[-1], pod)
        await fleet.until(lambda: all(each.has_token for each in requests), "the streams begin")
    await asyncio.sleep(2 * PASS_S)
    return requests


def _lender_of(fleet: Fleet) -> Pod:
    """The only pod that runs lent requests."""
    replicas = (pod.replica for pod in fleet.alive() if pod.replica is not None)
    (lender,) = (each.world for each in replicas if any(map(is_lent, (*each.queue, *each.running))))
    return lender


# ---- what a lender takes


async def two_borrowers_want_the_last_places(fleet: Fleet) -> None:
    *borrowers, lender = pods = await _start(fleet, 3)
    await _streams(fleet, pods, 4)
    await asyncio.sleep(REACTION_S)
    for pod in borrowers:
        pod.kill_rank()
    await asyncio.sleep(REACTION_S)
    assert sum(map(is_lent, lender.replica.running)) == 4
    assert not lender.replica.queue, "lent requests wait in a lender's queue"


async def own_request_waits_for_a_long_prefill(fleet: Fleet) -> None:
    borrower, lender = await _start(fleet, 2)
    await _streams(fleet, [borrower], 2)
    for prompt in (24_000, 32):
        fleet.send(fleet.new_request(4, prompt), lender)
    await asyncio.sleep(REACTION_S)
    borrower.kill_rank()
    await asyncio.sleep(REACTION_S)
    assert not fleet.loans, "a lent request passes one of the lender's own"


async def long_stream_waits_for_kv(fleet: Fleet) -> None:
    """Short new requests of another borrower would fit."""
    fleet.engine = SMALL_POOL
    first, second, lender = await _start(fleet, 3, restart_s=20)
    (stream, _) = await _streams(fleet, [first, lender], 1, prompt=6000, tokens=30)
    first.kill_rank()
    second.kill_rank()
    await asyncio.sleep(REACTION_S)
    for _ in range(8):
        fleet.send(fleet.new_request(4, 32), second)
        await asyncio.sleep(1)
    assert fleet.loans[0] is stream, "a new request is lent while a stream waits"
    assert len(fleet.loans) > 1


async def long_loans_fill_a_lender(fleet: Fleet) -> None:
    borrower, lender = await _start(fleet, 2)
    streams = await _streams(fleet, [borrower], fleet.engine.places, tokens=400)
    borrower.kill_rank()
    await asyncio.sleep(fleet.restart_s + 2 * REACTION_S)
    assert borrower.actor.groups.count_borrowed() == len(streams), "loans leave a lender that has no queue"
    fleet.send(own := fleet.new_request(4, 32), lender)
    await fleet.until(lambda: own.error is not None, "the lender's own request ends")
    assert own.longest_wait_s <= REACTION_S, "a lender's own request waits beside an idle borrower"
    assert len(borrower.replica.running) == len(streams)


async def loan_has_crashed_its_faulty_replica(fleet: Fleet) -> None:
    """Its replica is back, and its lender has a queue for a moment."""
    faulty, lender = await _start(fleet, 2, restart_s=2)
    break_pod(faulty, Poison("raises", 0), from_tokens=100)
    fleet.send(stream := fleet.new_request(150, 128), faulty)
    incident = faulty.actor.dispatcher.detector.incident(0, faulty.known[0].epoch)
    await fleet.until(lambda: incident.verdict is BlameVerdict.REPLICA, "the lender clears the request")
    assert faulty.is_ready and fleet.loans == [stream]
    for _ in range(fleet.engine.places):
        fleet.send(fleet.new_request(4, 32), lender)
    await fleet.until(lambda: stream.error is not None, "the stream ends")
    assert stream.victims == [faulty], "a loan returns to the replica that fails on it"


async def lender_needs_what_it_has_lent(fleet: Fleet, lacks_kv: bool = False) -> None:
    """While the borrower is still down. Two loans make way for two requests, or for the KV of a long one."""
    if lacks_kv:
        fleet.engine = SMALL_POOL
    borrower, lender = await _start(fleet, 2, restart_s=30)
    loans = 4 if lacks_kv else fleet.engine.places
    await _streams(fleet, [borrower], loans, prompt=2000 if lacks_kv else 32, tokens=150)
    borrower.kill_rank()
    await asyncio.sleep(2 * REACTION_S)
    own = [fleet.new_request(40, prompt) for prompt in ([4500] if lacks_kv else [32, 32])]
    for request in own:
        fleet.send(request, lender)
    await asyncio.sleep(RETURN_LOANS_AFTER_S + 2 * REACTION_S)
    assert all(each.has_token for each in own), "a lender's own request waits for loans"
    assert (borrower.actor.groups.count_borrowed(), len(fleet.loans)) == (loans - 2, loans), (
        "more loans yield than the queue needs"
    )


async def lender_retracts_a_loan(fleet: Fleet, is_borrower_back: bool = False) -> None:
    """The loan waits for the KV of another request, so it has no output after which it could yield."""
    fleet.engine = SMALL_POOL
    borrower, lender = await _start(fleet, 2, restart_s=4 if is_borrower_back else 30)
    await _streams(fleet, [lender if is_borrower_back else borrower], 1, prompt=4000, tokens=200)
    await _streams(fleet, [borrower], 1, prompt=3000, tokens=200)
    borrower.kill_rank()
    await asyncio.sleep(4 * REACTION_S)
    fleet.engine = Engine(places=8, pool_tokens=6000)  # as if the outputs had filled the pool
    lender.replica.retract(min(lender.replica.running, key=lambda job: len(job.message.input_ids)))
    if is_borrower_back:
        await asyncio.sleep(2 * REACTION_S)
        assert borrower.replica.running, "a loan is queued beside its idle replica"
        return
    fleet.send(own := fleet.new_request(40, 32), lender)
    await asyncio.sleep(RETURN_LOANS_AFTER_S + REACTION_S)
    assert own.has_token, "a lender's own request waits for loans"
    assert borrower.actor.groups.count_borrowed() == 1, "more loans yield than the queue needs"


async def poison_hangs_a_lender_that_has_a_queue(fleet: Fleet) -> None:
    """It does so just before its loan would yield."""
    borrower, *_ = await _start(fleet, 3, restart_s=24)
    borrower.kill_rank()
    await asyncio.sleep(GIVE_BACK_AFTER_S)
    poison = fleet.send_poison(Poison("hangs", 6), borrower)
    await fleet.until(lambda: fleet.loans, "the request is lent")
    lender = _lender_of(fleet)
    for _ in range(fleet.engine.places):
        fleet.send(fleet.new_request(40, 32), lender)
    await fleet.until(lambda: borrower in poison.victims or len(poison.victims) > 1, "the second hang")
    assert poison.victims == [lender, borrower], "a poison request has gone on after it took a lender down"
    fleet.leave(poison)


# ---- broken links and lost lenders


async def frontend_freezes_under_loans(fleet: Fleet, is_lenders: bool = False) -> None:
    """More often than lenders may fail under a request, in a fleet that has other siblings to offer."""
    borrower, *_ = await _start(fleet, 6, restart_s=26)
    streams = await _streams(fleet, [borrower], 1 if is_lenders else 4, tokens=120)
    borrower.kill_rank()
    await asyncio.sleep(REACTION_S)
    for _ in range(3):
        await (_lender_of(fleet) if is_lenders else borrower).freeze_frontend(5)
        await asyncio.sleep(REACTION_S)
        assert borrower.actor.groups.count_borrowed() == len(streams), "loans are stranded beside healthy siblings"


async def lender_is_lost_whole(fleet: Fleet) -> None:
    """Neither request has sent its client a byte."""
    borrower, *_ = await _start(fleet, 2, restart_s=30)
    borrower.kill_rank()
    await asyncio.sleep(GIVE_BACK_AFTER_S)
    requests = [fleet.new_request(100, 32, is_stream=False, copies=2), fleet.new_request(10, 24_000)]
    for request in requests:
        fleet.send(request, borrower)
        await asyncio.sleep(1)
    assert {*fleet.loans} == {*requests} and not requests[1].has_token
    _lender_of(fleet).exit()
    await asyncio.sleep(REACTION_S)
    assert not borrower.open_requests, "a request is kept from its router"


async def poison_ends_whole_containers(fleet: Fleet, has_crashed_home: bool = False) -> None:
    """A stream that has begun, or else a request that its router could retry, but that has crashed a rank at home.

    Its crashes are too far apart for a trial.
    """
    borrower, *_ = await _start(fleet, 4, restart_s=40)
    if not has_crashed_home:
        borrower.kill_rank()
    poison = fleet.send_poison(Poison("aborts", 1, survives=40), borrower, is_stream=not has_crashed_home)
    await fleet.until(lambda: fleet.loans, "requests are lent")
    fleet.containers_die_whole = True
    await fleet.until(lambda: len({*poison.victims} - {borrower}) == 1, "a lender is lost")
    await asyncio.sleep(fleet.restart_s / 2)
    assert len({*poison.victims} - {borrower}) == 1, "a poison request has gone on after it took a lender down"
    fleet.leave(poison)


async def link_breaks_as_poison_hangs_the_lender(fleet: Fleet) -> None:
    """The same replica is back on the link, but makes no progress."""
    borrower, *_ = await _start(fleet, 3, restart_s=24)
    borrower.kill_rank()
    await asyncio.sleep(GIVE_BACK_AFTER_S)
    poison = fleet.send_poison(Poison("hangs", None), borrower)
    await fleet.until(lambda: poison.victims, "a lender hangs")
    await borrower.freeze_frontend(borrower.args.lease + 0.5)
    await fleet.until(lambda: borrower in poison.victims, "the request is tried at home")
    fleet.leave(poison)


# ---- crashes from load


def _plant(pods: list[Pod], largest: BatchSize, is_out_of_memory: bool) -> None:
    for pod in pods:
        pod.load_fault = LoadFault(largest, is_out_of_memory)


async def _check_load_crashes(pods: list[Pod], expected: int) -> None:
    await asyncio.sleep(2 * REACTION_S)
    assert sum(pod.load_crashes for pod in pods) == expected, "load crashes one pod after the other"
    for pod in pods:
        pod.load_fault = None


async def long_prompts_run_out_of_memory(fleet: Fleet, is_borrower_killed: bool = False) -> None:
    """They all come to one pod. The first one crashes that pod, or else a lender."""
    pods = await _start(fleet, 4)
    _plant(pods, BatchSize(prefill_tokens=768), is_out_of_memory=True)
    if is_borrower_killed:
        pods[0].kill_rank()
    for _ in range(3):
        fleet.send(fleet.new_request(4, 1000), pods[0])
        await asyncio.sleep(1)
    await _check_load_crashes(pods, 1)


async def streams_would_make_the_same_prefill(fleet: Fleet) -> None:
    pods = await _start(fleet, 2)
    _plant(pods, BatchSize(prefill_tokens=768), is_out_of_memory=True)
    streams = await _streams(fleet, pods[:1], 4, prompt=320)
    fleet.send(fleet.new_request(4, 1000), pods[0])
    await asyncio.sleep(REACTION_S)
    fleet.send(short := fleet.new_request(4, 32), pods[0])
    await _check_load_crashes(pods, 1)
    assert {*fleet.loans} == {*streams, short}


async def streams_would_make_the_same_decode_step(fleet: Fleet, borrowers: int = 1, on_lender: int = 4) -> None:
    """Nothing but the size of the batch points at load."""
    fleet.engine = Engine(places=16)
    lender, *crashing = pods = await _start(fleet, 1 + borrowers)
    _plant(pods, BatchSize(requests=10), is_out_of_memory=False)
    await _streams(fleet, [lender], on_lender)
    await _streams(fleet, crashing, 10)
    for pod in crashing:
        fleet.send(fleet.new_request(20, 32), pod)
    await _check_load_crashes(pods, borrowers)
    assert fleet.loans


async def own_requests_come_on_top_of_the_loans(fleet: Fleet) -> None:
    await streams_would_make_the_same_decode_step(fleet, on_lender=0)
    lender = fleet.pods[0]
    _plant([lender], BatchSize(requests=10), is_out_of_memory=False)
    for _ in range(8):
        fleet.send(fleet.new_request(20, 32), lender)
    await _check_load_crashes([lender], 0)


# ---- suspects


async def _crash_twice_alone(fleet: Fleet, home: Pod, other: Pod) -> ClientRequest:
    """The other pod is paused meanwhile. A bystander keeps the poison request from being convicted yet."""
    pause = fleet.spawn(other.pause(fleet.restart_s + 8))
    await _streams(fleet, [home], 1)
    poison = fleet.send_poison(Poison("aborts", 1, survives=8), home)
    await fleet.until(lambda: len(poison.victims) == 2, "the second crash")
    assert not pause.done()
    await pause
    return poison


async def suspect_needs_a_trial(fleet: Fleet) -> None:
    home, other = await _start(fleet, 2)
    poison = await _crash_twice_alone(fleet, home, other)
    await fleet.until(lambda: poison.error, "the poison request is refused")
    assert {*poison.victims[:-1]} == {home}, "a suspect of two crashes is lent before its trials"


async def lender_tries_a_suspect(fleet: Fleet) -> None:
    lender, borrower = await _start(fleet, 2)
    poison = await _crash_twice_alone(fleet, lender, borrower)
    await _streams(fleet, [borrower], 2, tokens=100)
    borrower.restart_s = lambda: 2 * fleet.restart_s
    borrower.kill_rank()
    await fleet.until(lambda: len(poison.victims) == 3, "the trial fails")
    assert not fleet.coverage["lent beside a poison request"], "a trial takes lent requests down"


async def poison_comes_to_a_borrower(
    fleet: Fleet, how: str = "aborts", copies: int = 1, meanwhile: Callable[[Fleet, Pod], object] | None = None
) -> None:
    """``meanwhile`` happens to the lender that the request has hung, before that is declared lost."""
    borrower, *_ = await _start(fleet, 3, restart_s=24)
    borrower.kill_rank()
    await asyncio.sleep(GIVE_BACK_AFTER_S)
    poison = fleet.send_poison(Poison(how, None), borrower, copies=copies)
    await fleet.until(lambda: poison.victims, "a lender fails")
    if meanwhile is not None:
        lender = poison.victims[0]
        await fleet.until(lambda: lender.known[0].lifecycle.is_stalled, "the lender notices the stall")
        await asyncio.sleep(2 * PASS_S)
        meanwhile(fleet, lender)
    await fleet.until(lambda: borrower in poison.victims, "the request is tried at home")
    fleet.leave(poison)


async def pods_pause_together(fleet: Fleet) -> None:
    """The second one has not stalled yet when the first one has."""
    pods = await _start(fleet, 2)
    streams = await _streams(fleet, pods, 2)
    for pod in pods:
        pod.stall(5)
        await asyncio.sleep(0.5)
    await fleet.until(lambda: all(each.error is not None for each in streams), "the streams end")
    assert not fleet.loans, "a stream moves to a pod that pauses too"


async def poison_uses_up_its_failovers(fleet: Fleet) -> None:
    """Its crashes are too far apart for a conviction. It is not streamed, so the router could retry it."""
    home, *_ = await _start(fleet, 3, restart_s=2)
    poison = fleet.send_poison(Poison("aborts", 1, survives=40), home, is_stream=False)
    await fleet.until(lambda: poison.error, "the poison request is refused")
    assert poison.error == "redirect_limit"


async def new_version_crashes(fleet: Fleet) -> None:
    """In each decode step, and so in its warm-up. It has the flags of the old one."""
    await _start(fleet, 2, restart_s=5)
    new = fleet.add_pod(is_broken=True)
    for _ in range(6 * int(fleet.restart_s)):
        assert not new.is_ready, "a version that crashes becomes ready"
        await asyncio.sleep(1)


# ---- nothing circles


async def lender_returns_everything(fleet: Fleet) -> None:
    """For a reason that its offer does not show, as with an adapter that has no slot."""
    borrower, lender = await _start(fleet, 2, restart_s=30)
    lender.siblings.lender._fits = lambda *_: False
    (stream,) = await _streams(fleet, [borrower], 1, tokens=10)
    borrower.kill_rank()
    await fleet.until(lambda: stream.error == "", "the stream ends at home")


async def one_lender_has_each_adapter(fleet: Fleet) -> None:
    """The first stream's adapter is on no lender."""
    borrower, *lenders = await _start(fleet, 4, restart_s=60)
    for lender in lenders:
        lender.load_adapter(lender.address)
    streams = [fleet.new_request(40, 32, lora_id=each.address) for each in (borrower, *lenders)]
    for stream in streams:
        fleet.send(stream, borrower)
    await fleet.until(lambda: all(each.has_token for each in streams), "the streams begin")
    borrower.kill_rank()
    await asyncio.sleep(30)
    assert [each.error for each in streams] == [None, "", "", ""], "a stream misses the lender with its adapter"
    await fleet.until(lambda: streams[0].error == "", "the stream ends at home")


async def open_ended_stream_needs_more_kv_than_is_spare(fleet: Fleet) -> None:
    fleet.engine = SMALL_POOL
    borrower, lender = await _start(fleet, 2)
    await _streams(fleet, [lender], 1, prompt=7000, tokens=30)
    fleet.send(stream := fleet.new_request(30, 32, limit=None), borrower)
    await asyncio.sleep(REACTION_S)
    borrower.kill_rank()
    await fleet.until(lambda: fleet.loans, "the stream is lent once it fits")
    assert stream.loans == 1, "a request is sent to a lender that is known to lack KV for it"


async def links_break_under_a_stream(fleet: Fleet) -> None:
    borrower, _ = await _start(fleet, 2, restart_s=200)
    (stream,) = await _streams(fleet, [borrower], 1, tokens=400)
    borrower.kill_rank()
    while not borrower.is_healthy:
        await asyncio.sleep(REACTION_S)
        await borrower.freeze_frontend(borrower.args.lease + 1)
    assert stream.loans > 2


async def lenders_are_lost_under_a_stream(fleet: Fleet) -> None:
    """Its own replica is killed as often as --max-redirects allows, so it would not fail without siblings."""
    borrower, *_ = await _start(fleet, 4, restart_s=30)
    (stream,) = await _streams(fleet, [borrower], 1, tokens=40)
    borrower.kill_rank()
    for loans in (1, 2):
        await fleet.until(lambda: len(fleet.loans) == loans, "the stream is lent")  # noqa: B023
        _lender_of(fleet).exit(is_silent=True)
    await asyncio.sleep(borrower.args.lease + 2 * REACTION_S)
    assert len(fleet.loans) == 2, "a request goes from one failed lender to the next"
    borrower.restart_s = lambda: 1.0
    for _ in range(borrower.args.max_redirects - 1):
        await fleet.until(lambda: stream.error or (borrower.replica and borrower.replica.running), "it is at home")
        borrower.kill_rank()
    await fleet.until(lambda: stream.error is not None, "the stream ends")
    assert not stream.error, "failures of lenders have used up a request's failovers"


async def client_leaves(fleet: Fleet) -> None:
    borrower, _ = await _start(fleet, 2)
    (stream,) = await _streams(fleet, [borrower], 1, tokens=1000)
    borrower.kill_rank()
    await fleet.until(lambda: fleet.loans, "the stream is lent")
    fleet.leave(stream)
