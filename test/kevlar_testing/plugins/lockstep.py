"""A pytest plugin that ties the schedulers under test to pytest, so that a kill needs no clock.

* A tiny model finishes a response in less than a second. If pytest stalled for that long between the token that it has
  waited for and its kill, the kill would hit no request. So pytest touches a heartbeat file while it runs, and
  schedulers slow down while that file is stale.
* A tiny model may decode many tokens while the thread that replicates its KV waits for a CPU, and a kill would
  recompute those. So schedulers also slow down while KV is in transit, unless the link itself is slow or broken.
  That would hide a late sender, so ``e2e/test_replication_lag.py`` sets `NO_TRANSIT_WAIT`.
* A client such as an SDK does not show its tokens to the test. So schedulers count their steps.

This applies to schedulers that are forked by `warm` or for an `SglangWorker`. What they compute is unchanged.
"""

from __future__ import annotations

import contextlib
import functools
import os
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

#: names the folder with the files ``heartbeat`` and ``steps``
VARIABLE = "KEVLAR_TEST_LOCKSTEP"
#: In a server with this environment variable, schedulers do not wait for KV in transit.
NO_TRANSIT_WAIT = "KEVLAR_TEST_NO_TRANSIT_WAIT"
HEARTBEAT_INTERVAL_S = 0.02
STALE_AFTER_S = 0.1
#: The longest wait before one step. It is far below every --hang-timeout, so a slowed scheduler is not suspect.
MAX_WAIT_S = 0.15
#: KV that has been in transit for longer is held up by a fault or by a bandwidth limit, which a test has asked for.
MAX_TRANSIT_S = 1.0
TRANSIT_POLL_INTERVAL_S = 0.001


def pytest_configure(config: Any) -> None:
    folder = tempfile.TemporaryDirectory(prefix="pytest-lockstep-")
    os.environ[VARIABLE] = folder.name
    heartbeat, ended = Path(folder.name, "heartbeat"), threading.Event()
    heartbeat.touch()
    Path(folder.name, "steps").touch()

    def beat() -> None:
        while not ended.wait(HEARTBEAT_INTERVAL_S):
            os.utime(heartbeat)

    thread = threading.Thread(target=beat, name="heartbeat", daemon=True)
    thread.start()
    for clean_up in (folder.cleanup, thread.join, ended.set):  # pytest calls the last one first
        config.add_cleanup(clean_up)


def steps() -> int:
    """How many forward passes the schedulers of this pytest process have begun."""
    return Path(os.environ[VARIABLE], "steps").stat().st_size


def _is_kv_in_transit(scheduler: Any) -> bool:
    shadows = (getattr(each, "shadow", None) for each in getattr(scheduler, "_connectors", ()))
    senders = (each._sender for each in shadows if hasattr(each, "_sender"))
    # `lag_ms` is as old as the sender's last wakeup, which is at most half a second ago.
    return any(each.link and each.waiting_tokens and each._counters.lag_ms < MAX_TRANSIT_S * 1000 for each in senders)


def _begin_step(folder: Path, scheduler: Any) -> None:
    deadline = time.monotonic() + MAX_WAIT_S
    while NO_TRANSIT_WAIT not in os.environ and _is_kv_in_transit(scheduler) and time.monotonic() < deadline:
        time.sleep(TRANSIT_POLL_INTERVAL_S)
    with contextlib.suppress(FileNotFoundError):  # pytest has exited
        while time.time() - (folder / "heartbeat").stat().st_mtime > STALE_AFTER_S and time.monotonic() < deadline:
            time.sleep(HEARTBEAT_INTERVAL_S)
        with (folder / "steps").open("ab", buffering=0) as counter:
            counter.write(b".")


def install(scheduler: Any) -> None:
    """Tie a scheduler class to pytest. Does nothing in a process that pytest has not started."""
    if VARIABLE not in os.environ:
        return
    folder, run_batch = Path(os.environ[VARIABLE]), scheduler.run_batch

    @functools.wraps(run_batch)
    def run_in_lockstep(self: Any, *args: Any, **kwargs: Any) -> Any:
        _begin_step(folder, self)
        return run_batch(self, *args, **kwargs)

    scheduler.run_batch = run_in_lockstep
