"""A sampling profiler for decode steps, which `shadow_cost.py` puts on the PYTHONPATH of the servers that it starts.

A *run* is a series of decode steps with one batch size. During a run a timer interrupts the scheduler's thread, and the
thread's CPU time since the last interruption goes to its current stack. Wrappers with clocks would cost more than most
of the functions that they measure. Each run becomes one line of ``$STEP_PROBE_OUTPUT/PID.jsonl``, and ``PID.running``
exists until that is written.
"""

from __future__ import annotations

import ctypes
import dis
import functools
import importlib.util
import json
import os
import signal
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any

INTERVAL_S = 0.0003
#: The first steps of a run are not measured: the KV of the prefill is still being sent.
SETTLING_STEPS = 8
_RESUME = dis.opmap["RESUME"]


def _thread_times() -> dict[str, int]:
    """The CPU time of the other Python threads, in ns by name."""
    times: Counter[str] = Counter()
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and thread.ident and thread.is_alive():
            times[thread.name] += time.clock_gettime_ns(time.pthread_getcpuclockid(thread.ident))
    return times


def _store_time() -> int:
    """The mean CPU time of the launcher's KV replica stores, in ns. All replicas have the same load."""
    import psutil  # not at the start of every interpreter

    for ancestor in psutil.Process().parents():
        if "sglang_kevlar.launch_server" in ancestor.cmdline():
            stores = [each.pid for each in ancestor.children() if "store_process" in " ".join(each.cmdline())]
            tasks = (task for pid in stores for task in Path(f"/proc/{pid}/task").iterdir())
            return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) // max(1, len(stores))
    return 0


def _lock_time() -> int:
    """For how many ns the other threads have held the interpreter lock; 0 unless ``lock_time.c`` is preloaded."""
    if (held_ns := getattr(ctypes.PyDLL(None), "lock_held_ns", None)) is None:
        return 0
    held_ns.restype = ctypes.c_long
    return int(held_ns())


class Probe:
    def __init__(self) -> None:
        #: 0 outside a run
        self._batch_size = 0
        #: the steps of this run that have begun
        self._steps = 0
        #: the CPU time and the code of each stack, by the ids of its code objects, which are slow to hash
        self._stacks: Counter[tuple[int, ...]] = Counter()
        self._codes: dict[tuple[int, ...], list[CodeType]] = {}
        self._threads: dict[str, int] = {}
        self._lock_ns = self._store_ns = 0
        #: the thread's CPU time at the end of the last sample; None while no sample may be taken
        self._sampled_at: int | None = None
        self.calls: Counter[str] = Counter()

    def on_step(self, batch_size: int) -> None:
        """``batch_size``: 0 for all but decode steps."""
        if batch_size != self._batch_size:
            if self._steps > SETTLING_STEPS:
                self._end()
            self._batch_size, self._steps = batch_size, 0
        if batch_size:
            if self._steps == SETTLING_STEPS:
                self._begin()
            self._steps += 1

    def _begin(self) -> None:
        _file("running").touch()
        self._stacks.clear()
        self.calls.clear()
        self._store_ns, self._lock_ns = _store_time(), _lock_time()
        self._threads, self._sampled_at = _thread_times(), time.thread_time_ns()
        signal.signal(signal.SIGALRM, self._sample)
        signal.setitimer(signal.ITIMER_REAL, INTERVAL_S, INTERVAL_S)

    def _sample(self, _: int, frame: FrameType | None) -> None:
        since, self._sampled_at = self._sampled_at, None
        if since is None or frame is None:
            return
        took = time.thread_time_ns() - since
        if frame.f_code.co_code[frame.f_lasti] == _RESUME:
            frame = frame.f_back  # Python handles signals when a function begins, so the time was its caller's
        stack = []
        while frame is not None:
            stack.append(frame.f_code)
            frame = frame.f_back
        key = tuple(map(id, stack))
        self._codes.setdefault(key, stack)
        self._stacks[key] += took
        self._sampled_at = time.thread_time_ns()

    def _end(self) -> None:
        self._sampled_at = None
        signal.setitimer(signal.ITIMER_REAL, 0)
        names = {id(code): code for key in self._stacks for code in self._codes[key]}
        names = {key: _name(code) for key, code in names.items()}
        run = {
            "batch_size": self._batch_size,
            "steps": self._steps - SETTLING_STEPS,
            "threads": {name: ns - self._threads.get(name, 0) for name, ns in _thread_times().items()},
            "lock": _lock_time() - self._lock_ns,
            "store": _store_time() - self._store_ns,
            "calls": self.calls,
            "stacks": [([*map(names.get, reversed(key))], ns) for key, ns in self._stacks.items()],
        }
        with _file("jsonl").open("a") as file:
            print(json.dumps(run), file=file)
        _file("running").unlink()


def _file(suffix: str) -> Path:
    return Path(os.environ["STEP_PROBE_OUTPUT"], f"{os.getpid()}.{suffix}")


@functools.cache
def _name(code: CodeType) -> str:
    """``package/module.py:Class.function``"""
    roots = [root for root in sys.path if root and code.co_filename.startswith(root + "/")]
    return f"{code.co_filename.removeprefix(max(roots, key=len, default='') + '/')}:{code.co_qualname}"


PROBE = Probe()


def _before(owner: Any, name: str, action: Any) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def probed(*args: Any, **options: Any) -> Any:
        action(*args)
        return original(*args, **options)

    setattr(owner, name, probed)


def _follow_steps(module: ModuleType) -> None:
    def on_batch(_: Any, batch: Any, *__: Any) -> None:
        PROBE.on_step(len(batch.reqs) if batch.forward_mode.is_decode() else 0)

    _before(module.Scheduler, "run_batch", on_batch)
    _before(module.Scheduler, "on_idle", lambda *_: PROBE.on_step(0))


def _count_calls(function: str, module: ModuleType) -> None:
    *classes, name = function.split(":")[1].split(".")
    _before(functools.reduce(getattr, classes, module), name, lambda *_: PROBE.calls.update([function]))


def _mark(function: Any) -> Any:
    """Put a frame between a function of SGLang and our code that wraps it.

    Python handles no signal while a function returns and frees its tensors, so the next frame gets that time.
    """

    @functools.wraps(function)
    def in_sglang(*args: Any, **options: Any) -> Any:
        return function(*args, **options)

    return in_sglang


def _mark_methods(class_name: str, names: str, module: ModuleType) -> None:
    owner = getattr(module, class_name)
    for name in vars(owner).keys() & names.split():  # releases differ
        setattr(owner, name, _mark(getattr(owner, name)))


class AfterImport:
    """An import hook that calls ``action`` with one module, once that is loaded."""

    def __init__(self, name: str, action: Any) -> None:
        self._name, self._action, self._is_finding = name, action, False

    def find_spec(self, name: str, *_: Any) -> Any:
        if name != self._name or self._is_finding:
            return None
        self._is_finding = True
        spec = importlib.util.find_spec(name)
        self._is_finding = False
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            self._action(module)

        spec.loader.exec_module = exec_module
        return spec


if "STEP_PROBE_OUTPUT" in os.environ:
    sys.meta_path.insert(0, AfterImport("sglang.srt.managers.scheduler", _follow_steps))
    for counted in os.environ["STEP_PROBE_COUNTED"].split():
        module_name = counted.split(".py:")[0].replace("/", ".")
        sys.meta_path.insert(0, AfterImport(module_name, functools.partial(_count_calls, counted)))
    for marked, methods in json.loads(os.environ["STEP_PROBE_MARKED"]).items():
        path, name_of_class = marked.split(".py:")
        sys.meta_path.insert(
            0, AfterImport(path.replace("/", "."), functools.partial(_mark_methods, name_of_class, methods))
        )
