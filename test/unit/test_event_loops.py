"""The event loops of tests keep their own time, and give it to the code under test."""

from __future__ import annotations

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kevlar_testing.event_loops import run_virtual, run_with_io
from sglang_kevlar.core import clock


async def test_an_async_test_sleeps_for_a_day_in_virtual_time():
    began = clock.monotonic()
    await asyncio.sleep(86_400)
    assert clock.monotonic() - began == 86_400


@pytest.mark.parametrize("run", [run_virtual, run_with_io])
def test_the_clock_is_the_wall_clock_again_after_a_failure(run):
    async def fail():
        assert clock.monotonic == asyncio.get_running_loop().time
        raise KeyError

    with pytest.raises(KeyError):
        run(fail())
    assert clock.monotonic is time.monotonic


async def use_a_thread():
    await asyncio.to_thread(time.sleep, 0.05)


async def use_a_socket():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        asyncio.get_running_loop().call_later(0.05, theirs.send, b"x")
        assert await asyncio.get_running_loop().sock_recv(ours, 1) == b"x"


@pytest.mark.parametrize("use", [use_a_thread, use_a_socket])
def test_io_is_refused_in_virtual_time_and_works_on_the_other_loop(use):
    with pytest.raises(pytest.fail.Exception, match="the marker `io`"):
        run_virtual(use())
    run_with_io(use())


def test_a_deadlock_in_virtual_time_fails_at_once():
    with pytest.raises(RuntimeError, match="deadlock"):
        run_virtual(asyncio.Event().wait())


async def test_a_default_executor_that_is_slow_to_shut_down_is_no_deadlock():
    class SlowExecutor(ThreadPoolExecutor):
        def shutdown(self, wait=True, **_):
            time.sleep(0.1 if wait else 0)

    asyncio.get_running_loop().set_default_executor(SlowExecutor())


@pytest.mark.io
async def test_a_timeout_with_io_expires_and_not_before_its_time():
    began = time.monotonic()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0.2)
    assert time.monotonic() - began >= 0.199
