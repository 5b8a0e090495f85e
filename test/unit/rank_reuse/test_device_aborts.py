"""A rank that waits on its device for a crashed rank is released: with a fake NCCL here, and the real one in
`test/gpu`."""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing import warm
from sglang_cpu import torchvision_shim

torchvision_shim.install()

import torch  # noqa: E402

from sglang_kevlar.rank_reuse import device_aborts  # noqa: E402
from sglang_kevlar.rank_reuse.device_aborts import (  # noqa: E402
    DeviceAborts,
    Group,
    Rescue,
)

pytestmark = pytest.mark.gate

LEAVE = signal.SIGUSR2


class Library:
    """A fake of the NCCL library, as SGLang loads it."""

    def __init__(self, abort: Callable[[int], int]) -> None:
        self._abort = abort

    def __getitem__(self, name: str) -> Any:
        assert name == "ncclCommAbort"
        return lambda communicator: self._abort(communicator)


def check(result: int) -> None:
    if result:
        raise RuntimeError(f"NCCL error: {result}")


def coordinator(number: int, abort: Callable[[int], int], available: bool = True) -> Any:
    library = SimpleNamespace(lib=Library(abort), NCCL_CHECK=check)
    return SimpleNamespace(pynccl_comm=SimpleNamespace(available=available, comm=number, nccl=library))


def device_group(name: str, abort: Callable[[], None]) -> Any:
    return SimpleNamespace(_get_backend=lambda device: SimpleNamespace(name=lambda: name, abort=abort))


def test_a_communicator_shared_by_several_groups_is_aborted_once() -> None:
    given_up: list[object] = []
    one, two = (coordinator(number, lambda number: given_up.append(number) or 0) for number in (1, 2))
    nccl = device_group("nccl", lambda: given_up.append("nccl"))
    gloo = device_group("gloo", lambda: given_up.append("gloo"))
    without = coordinator(3, lambda number: given_up.append(number) or 0, available=False)
    aborts = DeviceAborts()
    groups = [Group(one, nccl, gloo), Group(one, nccl, gloo), Group(two, gloo, gloo), Group(without, object(), None)]
    aborts.begin(groups)
    aborts.begin(groups)  # by the second caller
    aborts.finish(10)
    assert sorted(map(str, given_up)) == ["1", "2", "nccl"]
    aborts.finish(10)
    aborts.begin([Group(two, gloo, gloo)])  # of the next epoch
    aborts.finish(10)
    assert sorted(map(str, given_up)) == ["1", "2", "2", "nccl"]


def test_token_ids_of_an_aborted_all_reduce_are_clamped_to_the_vocabulary(monkeypatch: pytest.MonkeyPatch) -> None:
    """An aborted all-reduce may leave any values, and the next kernels use them as indices."""
    monkeypatch.setattr(os, "environ", told := {})
    left = [-(2**62), -1, 0, 511, 512, 2**62]

    class Sampler:
        def _sync_token_ids_across_tp(self, tokens: torch.Tensor, sampling: Any) -> None:
            tokens.copy_(torch.tensor(left))

    monkeypatch.setattr(device_aborts, "Sampler", Sampler)
    device_aborts.prepare()
    assert told["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == told["TORCH_NCCL_ENABLE_MONITORING"] == "0"
    tokens = torch.zeros(6, dtype=torch.int64)
    Sampler()._sync_token_ids_across_tp(tokens, SimpleNamespace(vocab_size=512))
    assert tokens.tolist() == [0, 0, 0, 511, 511, 511]


def test_an_abort_that_waits_for_cuda_graphs_does_not_block_other_aborts() -> None:
    graphs_gone, other = threading.Event(), threading.Event()

    def waits(_: int) -> int:
        return 0 if graphs_gone.wait(30) else 1

    aborts = DeviceAborts()
    aborts.begin(
        [Group(coordinator(1, waits), None, None), Group(coordinator(2, lambda _: other.set() or 0), None, None)]
    )
    assert other.wait(30)
    with pytest.raises(RuntimeError, match="a graph may hold it"):
        aborts.finish(0.1)
    graphs_gone.set()
    aborts.finish(30)


def test_a_failed_abort_is_logged_and_not_raised(caplog: pytest.LogCaptureFixture) -> None:
    aborts = DeviceAborts()
    aborts.begin([Group(coordinator(1, lambda _: 5), None, None)])
    aborts.finish(30)
    assert "NCCL error: 5" in caplog.text


class Left(BaseException):
    pass


def stuck_or_not(stuck: bool, pipe: Any) -> None:
    """A loop inside a call that no signal interrupts, like a CUDA call, or a loop that handles signals. It cannot be
    released at first."""
    device_aborts.LEAVE_TIMEOUT_S = 1.0  # a busy machine must not be mistaken for a stuck loop
    libc = ctypes.CDLL(None)
    mutex = ctypes.create_string_buffer(64)
    libc.pthread_mutex_init(mutex, None)
    libc.pthread_mutex_lock(mutex)
    loop: object | None = object()
    given_up: list[str] = []

    def leave(*_: object) -> None:
        if loop is not None:
            raise Left

    def give_up() -> None:
        given_up.append("device")
        if len(given_up) == 1:
            pipe.send("failed")
            raise RuntimeError("not yet")
        libc.pthread_mutex_unlock(mutex)

    signal.signal(LEAVE, leave)
    Rescue(LEAVE, lambda: loop, give_up)
    os.kill(os.getpid(), signal.SIGCHLD)  # this signal is not a request to leave the epoch
    pipe.send("in")
    try:
        if stuck:
            libc.pthread_mutex_lock(mutex)
        while True:
            time.sleep(0.01)
    except Left:
        loop = None
    time.sleep(0.5 * device_aborts.LEAVE_TIMEOUT_S)
    loop = object()  # of the next epoch
    time.sleep(1.5 * device_aborts.LEAVE_TIMEOUT_S)
    pipe.send(given_up)


@pytest.mark.parametrize("stuck", [True, False])
def test_communicators_are_aborted_only_if_the_loop_is_stuck(stuck: bool) -> None:
    context = warm.fork_server()
    ours, theirs = context.Pipe()
    process = context.Process(target=stuck_or_not, args=(stuck, theirs), daemon=True)
    process.start()
    try:
        assert ours.poll(60) and ours.recv() == "in"  # the first process waits for the imports
        time.sleep(0.1)
        os.kill(process.pid, LEAVE)
        if stuck:
            assert ours.poll(30) and ours.recv() == "failed"
            os.kill(process.pid, LEAVE)  # the supervisor also repeats the signal until the rank has left
        assert ours.poll(30)
        assert ours.recv() == (["device"] * 2 if stuck else [])
    finally:
        process.kill()
        process.join()
