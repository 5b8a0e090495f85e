"""What a launcher's fake preparation, supervisor or frontend does. See fake_launcher_child.py."""

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path


@dataclass
class Child:
    #: the test's directory, with the log of all starts
    directory: Path
    run_dir: str
    group: str
    launch_id: str

    def log(self, what: str, pid: int | None = None) -> None:
        with open(self.directory / "log", "a") as log:
            log.write(f"{what} {pid or os.getpid()}\n")

    def say(self, **message: object) -> None:
        os.write(_descriptor("--status-fd"), json.dumps(message).encode() + b"\n")


def _descriptor(flag: str) -> int:
    return int(sys.argv[sys.argv.index(flag) + 1])


def hang(child: Child) -> None:
    while True:
        time.sleep(0.5)  # the handler of a signal that arrives just before a sleep runs only after it


def exit_with(child: Child, status: int, delay_s: float = 0) -> None:
    time.sleep(delay_s)
    sys.exit(status)


# ---- preparations


def write_plan(child: Child, plan: str) -> None:
    Path(child.run_dir, "plan.json").write_text(plan)


def write_plan_after_go(child: Child, plan: str) -> None:
    while not (child.directory / "go").exists():
        time.sleep(0.01)
    write_plan(child, plan)


# ---- supervisors


def supervise(child: Child) -> None:
    """With a child process and shared memory, neither of which may be left behind."""
    helper = subprocess.Popen(["sleep", "1000"])
    child.log("helper", helper.pid)
    Path(f"/dev/shm/sglang_loads_kevlar-{child.launch_id}-g{child.group}e1_x.shm").touch()
    child.say(status="ready")
    signal.signal(signal.SIGTERM, lambda *_: (helper.kill(), sys.exit(0)))
    hang(child)


def record_group_count_and_supervise(child: Child) -> None:
    (child.directory / "groups").write_text(os.environ["SGLANG_CPU_SERVERS"])
    supervise(child)


def fail_to_start_group(child: Child) -> None:
    child.say(status="failed", cause=f"rank0 failed to start: no weights for group {child.group}")
    sys.exit(79 if "--exit-on-failed-start" in sys.argv else 1)


def fail_late_in_group(child: Child, group: int) -> None:
    if int(child.group) == group:
        time.sleep(2)
        fail_to_start_group(child)
    supervise(child)


def serve_then_fail_starts(child: Child, has_remedy: bool = False, healthy_group: int | None = None) -> None:
    """Every start fails once the test has created the file ``go``."""
    _serve_until_go(child)
    if int(child.group) == healthy_group:
        hang(child)
    child.say(status="down", cause="rank0 was killed", has_served=True, has_remedy=has_remedy)
    while True:
        time.sleep(0.02)
        child.say(status="down", cause="no GPU", has_served=False, has_remedy=has_remedy)
        child.log(f"failed{child.group}")


def serve_then_crash_at_each_start(child: Child) -> None:
    if not (child.directory / "go").exists():
        _serve_until_go(child)
    sys.exit(1)


def _serve_until_go(child: Child) -> None:
    child.say(status="ready")
    child.log("ready")
    while not (child.directory / "go").exists():
        time.sleep(0.01)


# ---- frontends


def serve(child: Child) -> None:
    child.say(status="ready")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    hang(child)


def serve_after_promotion(child: Child) -> None:
    if "--turn-fd" in sys.argv:
        if not os.read(_descriptor("--turn-fd"), 1):
            sys.exit()
        child.log("turn")
    serve(child)


def serve_with_heartbeats(child: Child) -> None:
    """With a running event loop, like a real frontend or supervisor."""
    import asyncio

    from sglang_kevlar.config.plan import Paths
    from sglang_kevlar.runtime.monitor.loop_heartbeat import beats

    async def run() -> None:
        # A handler that raises inside the loop's own code may drop a task's step, which `asyncio.run` then waits for.
        stopped = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
        beats(Paths(child.run_dir)).start()
        child.say(status="ready")
        await stopped.wait()

    asyncio.run(run())


def flood_log(child: Child) -> None:
    child.say(status="ready")
    for number in itertools.count():
        print("x" * 1000, file=sys.stderr)
        print("y" * 1000)
        if number % 100 == 0:
            (child.directory / "written").write_text(str(number))
        time.sleep(0.00005)


def drain_on_sigterm(child: Child) -> None:
    """Records whether all supervisors still run when the drain ends."""

    def drain(*_: object) -> None:
        time.sleep(0.5)
        lines = (child.directory / "log").read_text().splitlines()
        pids = [int(line.split()[1]) for line in lines if line.startswith("supervisor")]
        (child.directory / "alive").write_text(str(all(os.path.exists(f"/proc/{pid}") for pid in pids)))
        sys.exit(3)

    signal.signal(signal.SIGTERM, drain)
    hang(child)


def drain_until_cut(child: Child) -> None:
    from sglang_kevlar.config.plan import Paths
    from sglang_kevlar.runtime.processes.shutdown import Stage

    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    child.say(status="ready")
    child.log("drains")
    while not Stage.CUT.has_begun(Paths(child.run_dir)):
        time.sleep(0.01)
    sys.exit(3)


def hang_and_ignore_sigterm(child: Child) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    hang(child)


def serve_and_ignore_sigterm(child: Child) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    child.say(status="ready")
    hang(child)


def fail_to_start_frontend(child: Child, cause: str) -> None:
    time.sleep(0.5)
    child.say(status="failed", cause=cause)
    sys.exit(1)
