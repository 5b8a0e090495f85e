"""Work that raises StopIteration in a thread, or never returns, and the requests that share its pool."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from types import SimpleNamespace

import pytest
import uvloop

from kevlar_testing.paths import REPOSITORY, UNIT_PROGRAMS
from kevlar_testing.waiting import eventually
from sglang_kevlar.server import preprocessing, thread_pools
from sglang_kevlar.server.preprocessing import Preprocessing, PreprocessingTimeoutError


@pytest.fixture
def returns(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Work that waits for this event is soon taken for stuck."""
    monkeypatch.setattr(thread_pools, "STUCK_AFTER_S", 0.02)
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_stop_iteration_in_a_thread_reaches_the_task_that_awaits_it(run) -> None:
    thread_pools.forward_stop_iteration()

    async def main() -> None:
        async with asyncio.timeout(20):
            with pytest.raises(RuntimeError) as raised:
                await asyncio.to_thread(next, iter(()))
            assert isinstance(raised.value.__cause__, StopIteration)
            with pytest.raises(KeyError):
                await asyncio.to_thread({}.pop, "other errors are unchanged")

    run(main())


def test_stuck_threads_are_replaced_and_their_work_may_still_finish(returns: threading.Event) -> None:
    pool, reported = ThreadPoolExecutor(2), []
    thread_pools.replace_stuck_threads(pool, reported.append)
    wait([pool.submit(int) for _ in range(50)])  # after a backlog, the pool overestimates its idle threads
    stuck = [pool.submit(returns.wait) for _ in range(5)]
    assert pool.submit(int, "7").result(20) == 7
    eventually(lambda: set(stuck) <= set(reported))
    returns.set()
    assert all(future.result(20) for future in stuck)
    pool.shutdown()


def test_a_pool_grows_only_up_to_a_limit(returns: threading.Event, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    monkeypatch.setattr(thread_pools, "MAX_EXTRA_THREADS", 3)
    pool, reported = ThreadPoolExecutor(2), []
    thread_pools.replace_stuck_threads(pool, reported.append)
    stuck = [pool.submit(returns.wait) for _ in range(9)]
    eventually(lambda: len(reported) == 5)
    assert len(pool._threads) == sum(future.running() for future in stuck) == 5
    assert "Restart the server" in caplog.text
    returns.set()
    pool.shutdown()


def test_the_pools_of_a_processor_are_found_unless_they_run_their_work_in_sequence() -> None:
    direct, nested, serial = ThreadPoolExecutor(2), ThreadPoolExecutor(2), ThreadPoolExecutor(1)
    processor = SimpleNamespace(a=direct, b=SimpleNamespace(pool=nested), c=serial, d=None)
    assert list(thread_pools.pools_of(processor)) == [direct, nested]
    assert not list(thread_pools.pools_of(None))


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("micromamba") is None, reason="needs micromamba")
@pytest.mark.parametrize("version", ["3.11", "3.12", "3.13"])
def test_the_private_parts_of_executors_work_on_each_supported_python(version: str, tmp_path: Path) -> None:
    create = ["micromamba", "create", "--quiet", "--yes", "--prefix", tmp_path / "env", "--channel", "conda-forge"]
    subprocess.run([*create, f"python={version}"], check=True)
    command = [tmp_path / "env/bin/python", "-B", UNIT_PROGRAMS / "use_thread_pools.py"]
    subprocess.run(command, env={"PYTHONPATH": str(REPOSITORY / "python")}, check=True)


async def test_requests_that_queue_behind_others_neither_seem_stuck_nor_time_out() -> None:
    requests, thread = Preprocessing(), asyncio.Lock()
    each_s, count = thread_pools.STUCK_AFTER_S - 1, 40
    assert each_s * count > preprocessing.TIMEOUT_S

    async def preprocess(number: int) -> None:
        async with requests.running(), thread:
            await asyncio.sleep(each_s)
            assert requests.active == count - number

    await asyncio.gather(*map(preprocess, range(count)))


async def test_later_requests_do_not_extend_the_time_of_a_stuck_one() -> None:
    requests = Preprocessing()

    async def preprocess(seconds: float) -> None:
        async with requests.running():
            await asyncio.sleep(seconds)

    stuck = asyncio.create_task(preprocess(2 * preprocessing.TIMEOUT_S))
    await asyncio.sleep(0)
    for _ in range(11):
        await preprocess(preprocessing.TIMEOUT_S / 10)
    assert isinstance(stuck.exception(), PreprocessingTimeoutError)


async def test_a_timeout_of_the_work_itself_is_not_taken_for_the_deadline() -> None:
    with pytest.raises(TimeoutError, match="a download"):
        async with preprocessing.deadline():
            raise TimeoutError("a download")
