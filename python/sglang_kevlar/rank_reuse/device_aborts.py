"""Unblocks a rank whose GPU waits for a crashed rank, so that it can leave its epoch.

On a CPU, a collective fails when the connection to another rank closes. On a GPU, an NCCL kernel waits forever. The
scheduler's loop then waits for that kernel inside a CUDA call, and does not react to signals.

NCCL can abort a communicator by setting a flag that its kernels read. The abort call then blocks until the last CUDA
graph that contains the communicator is freed. So each communicator is aborted in its own thread, and these threads are
joined only after the graphs are freed.
"""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from sglang.srt.layers.sampler import Sampler

from sglang_kevlar.core import clock

if TYPE_CHECKING:
    from sglang.srt.distributed.parallel_state import GroupCoordinator

logger = logging.getLogger(__name__)

#: how long a scheduler's loop has to leave after the signal, before its communicators are aborted
LEAVE_TIMEOUT_S = 0.1
#: These variables turn off torch's own reaction to a lost rank. Its watchdog would hold the lock that every collective
#: needs, write traces for a minute, and then end the process. DESYNC_DEBUG has to be off because it would turn that
#: error handling on again.
_NO_TORCH_WATCHDOG = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1",
    "TORCH_NCCL_DESYNC_DEBUG": "0",
    "TORCH_FR_BUFFER_SIZE": "0",
    "TORCH_NCCL_TRACE_BUFFER_SIZE": "0",
}


class Group(NamedTuple):
    """One of SGLang's group coordinators, with its two torch process groups, which its `destroy` clears."""

    coordinator: GroupCoordinator
    device_group: Any
    cpu_group: Any


def prepare() -> None:
    """Call this once, before a process that may outlive other ranks creates its communicators.

    After a collective is aborted, the kernels queued behind it run on arbitrary data. Their results are discarded, and
    most do no harm. But an index out of range is a fault that breaks CUDA for the whole process. The token ids that
    ranks exchange can be such an index, so they are clamped here. Sampling from NaN probabilities can produce one too,
    which `upstream.sampling_guard` prevents.
    """
    os.environ.update(_NO_TORCH_WATCHDOG)
    agree = Sampler._sync_token_ids_across_tp

    def agree_on_tokens(sampler: Sampler, tokens: torch.Tensor, sampling: Any) -> None:
        agree(sampler, tokens, sampling)
        tokens.clamp_(0, sampling.vocab_size - 1)

    Sampler._sync_token_ids_across_tp = agree_on_tokens


class DeviceAborts:
    """Aborts the communicators of this process. Two threads may call `begin`; only the first call has an effect."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] | None = None

    def begin(self, groups: Iterable[Group]) -> None:
        """Abort these groups on the device. Kernels that wait for other ranks return, and the groups are unusable."""
        with self._lock:
            if self._threads is not None:
                return
            held = list(groups)
            # Keyed by identity, because some of SGLang's groups are the same object.
            of_torch = {id(each): each for each in (torch.distributed.group.WORLD, *(g.device_group for g in held))}
            coordinators = {id(group.coordinator): group.coordinator for group in held}
            calls = [
                *map(_abort_of_torch, of_torch.values()),
                *map(_abort_of_pynccl, coordinators.values()),
            ]
            self._threads = [
                threading.Thread(target=_run, args=(call,), name="abort", daemon=True)
                for call in calls
                if call is not None
            ]
            for thread in self._threads:
                thread.start()

    def finish(self, seconds: float) -> None:
        """Wait until all aborts have ended. The next `begin` is then for new groups.

        To be called after the last CUDA graph was freed. Raises RuntimeError after ``seconds``.
        """
        with self._lock:
            deadline = clock.monotonic() + seconds
            for thread in self._threads or ():
                thread.join(max(0.0, deadline - clock.monotonic()))
            if any(thread.is_alive() for thread in self._threads or ()):
                raise RuntimeError(f"NCCL did not abort a communicator within {seconds:g} s: a graph may hold it")
            self._threads = None


def _abort_of_torch(group: Any) -> Callable[[], None] | None:
    try:
        backend = group._get_backend(torch.device("cuda"))
    except (AttributeError, RuntimeError):  # the group has no backend for a GPU
        return None
    return backend.abort if backend.name() == "nccl" else None


def _abort_of_pynccl(coordinator: Any) -> Callable[[], None] | None:
    """Returns the call that aborts SGLang's own NCCL communicator, or None if there is none.

    SGLang has it beside torch's, uses it in CUDA graphs, and never destroys it.
    """
    communicator = coordinator.pynccl_comm
    if communicator is None or not communicator.available:
        return None
    # The function below must not refer to `communicator` itself. That object holds the gloo group, and other ranks see
    # that this one has left only when that group is freed.
    handle, nccl = communicator.comm, communicator.nccl
    # SGLang's table of NCCL functions lacks this one. Indexing the library makes a new function object, so the types
    # set here affect no other user.
    function = nccl.lib["ncclCommAbort"]
    function.argtypes, function.restype = [ctypes.c_void_p], ctypes.c_int

    def abort() -> None:
        nccl.NCCL_CHECK(function(handle))

    return abort


def _run(call: Callable[[], None]) -> None:
    try:
        call()
    except Exception as error:
        # The communicator is not used again in any case. If the rank still waits for it, the supervisor will notice.
        logger.warning("Aborting a communicator failed: %s", error)


class Rescue:
    """Watches for the signal to leave an epoch, and aborts communicators if the scheduler's loop does not react to it.

    The main thread has to create it.
    """

    def __init__(self, leave_signal: int, loop: Callable[[], object | None], give_up: Callable[[], None]) -> None:
        """``leave_signal`` must have a Python handler. ``loop`` returns a token that identifies the running loop, or
        None. ``give_up`` aborts the communicators.
        """
        self._leave_signal = leave_signal
        self._loop = loop
        self._give_up = give_up
        # Python's C code writes a byte here for each signal, even while the main thread is inside a CUDA call.
        self._signals, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        threading.Thread(target=self._run, name="rescue", daemon=True).start()

    def _run(self) -> None:
        while numbers := self._signals.recv(64):
            loop = self._loop()
            if self._leave_signal not in numbers or loop is None:
                continue
            time.sleep(LEAVE_TIMEOUT_S)
            if self._loop() is loop:
                logger.info("The scheduler's loop does not react to the signal to leave: aborting its communicators.")
                try:
                    self._give_up()
                except Exception:  # the supervisor sends the signal again
                    logger.exception("The communicators could not be aborted.")
