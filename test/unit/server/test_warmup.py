"""A start fails for the warm-up's own error, and never for one that clients or an outage have caused."""

import asyncio

import pytest
from fastapi import HTTPException

from sglang_kevlar.core import clock
from sglang_kevlar.server.warmup import GRACE_S, MAX_ATTEMPTS, REFUSAL_STATUSES, Warmup


def responding(statuses, after_s=0.0):
    async def attempt():
        await asyncio.sleep(after_s)
        if (status := statuses.pop(0)) != 200:
            raise HTTPException(status)

    return attempt


async def seconds_of(attempt, has_clients=False, serves=lambda: True):
    began = clock.monotonic()
    await Warmup(serves).run(attempt, lambda: has_clients, 600)
    return clock.monotonic() - began


async def test_an_idle_server_waits_for_a_slow_warm_up():
    assert await seconds_of(responding([200], 100)) == pytest.approx(100, abs=1)


async def test_an_error_or_a_timeout_without_clients_fails_the_start():
    with pytest.raises(HTTPException):
        await seconds_of(responding([500]))
    with pytest.raises(TimeoutError, match="SGLANG_WARMUP_TIMEOUT"):
        await seconds_of(responding([200], 700))


@pytest.mark.parametrize(("status", "after_s"), [(500, 0), (200, 700)])
async def test_the_same_beside_clients_does_not(status, after_s):
    assert await seconds_of(responding([status], after_s), has_clients=True) < GRACE_S + 1


@pytest.mark.parametrize("status", REFUSAL_STATUSES)
async def test_a_refused_warm_up_runs_later_and_the_start_does_not_wait(status):
    statuses = [status] * 20 + [200]
    assert await seconds_of(responding(statuses)) < GRACE_S + 1
    await asyncio.sleep(30)
    assert not statuses


async def test_the_time_without_a_replica_does_not_count():
    statuses = [503, 503, 200]
    assert await seconds_of(responding(statuses, 500), serves=lambda: False) > 1500


async def test_the_attempts_are_bounded():
    statuses = [503] * (MAX_ATTEMPTS + 1)
    await seconds_of(responding(statuses), serves=lambda: False)
    assert len(statuses) == 1
