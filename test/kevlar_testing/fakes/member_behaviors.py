"""What a fake rank or detokenizer does when it loads, starts an epoch or serves. See fake_member.py."""

import ctypes
import gc
import json
import os
import platform
import signal
import subprocess
import sys
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class Member:
    run_dir: Path
    name: str
    ready_fd: int
    #: 0 while the member loads
    epoch: int = 0
    #: additional fields of this epoch's "ready" message
    ready_fields: dict[str, str] = field(default_factory=dict)

    def say(self, **message: object) -> None:
        os.write(self.ready_fd, json.dumps(message).encode() + b"\n")

    def has_file(self, name: str) -> bool:
        return (self.run_dir / name).exists()

    def append(self, name: str, line: str) -> bool:
        """Append a line to a file of the run directory. Returns whether the line is the first."""
        with open(self.run_dir / name, "a") as file:
            first = file.tell() == 0
            file.write(f"{line}\n")
        return first


# ---- while loading


def record_pid(member: Member, file: str) -> None:
    member.append(file, f"{os.getpid()} {member.name}")


def assert_gc_enabled_and_frozen(member: Member) -> None:
    assert gc.isenabled() and gc.get_freeze_count()


def exit_once_if_marked_bad(member: Member) -> None:
    if member.has_file("bad"):
        (member.run_dir / "bad").unlink()
        os._exit(7)


def fail_as_standby_until_fixed(member: Member, status: int) -> None:
    first = member.append("pids", f"{os.getpid()} {member.name}")
    if not first and not member.has_file("fixed"):
        os.kill(os.getppid(), signal.SIGQUIT)
        sys.exit(status)


def decline_standby_while_gpu_is_full(member: Member) -> None:
    first = member.append("pids", f"{os.getpid()} {member.name}")
    if not first and member.has_file("full"):
        member.say(status="not now", error="it may take 9.0 GiB")
        time.sleep(100)


# ---- before an epoch is ready


def report_shadow_endpoint(member: Member) -> None:
    member.ready_fields["shadow_endpoint"] = f"tcp://h:{member.name}"


def hang(member: Member) -> None:
    time.sleep(1000)


def sleep_in_first_epoch(member: Member, seconds: float) -> None:
    if member.epoch == 1:
        time.sleep(seconds)


def download(member: Member, seconds: int) -> None:
    with open(os.devnull, "wb") as file:
        for _ in range(10 * seconds):
            file.write(bytes(1 << 20))
            time.sleep(0.1)


def wait_for_file(member: Member, name: str) -> None:
    while not member.has_file(name):
        time.sleep(0.01)


def exit_with(member: Member, status: int) -> None:
    sys.exit(status)


def raise_error(member: Member, message: str) -> None:
    raise ValueError(message)


def raise_error_until_epoch(member: Member, last: int, message: str) -> None:
    if member.epoch <= last:
        raise ValueError(message)


def report_error_and_exit(member: Member, error: str) -> None:
    member.say(status="error", error=error)
    sys.exit(1)


def report_error_until_epoch(member: Member, last: int, error: str) -> None:
    if member.epoch <= last:
        member.say(status="error", error=error)
        time.sleep(1000)


def crash_after_first_ready(member: Member) -> None:
    if member.epoch == 1:
        member.say(status="ready")
        time.sleep(0.3)
        print("step 1", "step 2", sep="\n", file=sys.stderr)
        raise RuntimeError("device lost")


def crash_with_sigbus(member: Member) -> None:
    print("error: modules", file=sys.stderr, flush=True)
    os.kill(os.getpid(), signal.SIGBUS)


def log_and_exit_in_first_epoch(member: Member, line: str, status: int) -> None:
    if member.epoch == 1:
        print(line, file=sys.stderr, flush=True)
        os._exit(status)


def ignore_sigterm(member: Member) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)


def trip_watchdog_in_first_epoch(member: Member) -> None:
    if member.epoch == 1:
        member.say(status="ready")
        wait_for_file(member, "stuck")
        print("ERROR Scheduler watchdog timeout (self.watchdog_timeout=300, self.soft=False)", file=sys.stderr)
        os.kill(os.getppid(), signal.SIGQUIT)
        time.sleep(1000)


def send_sigquit_and_exit_in_first_epoch(member: Member) -> None:
    if member.epoch == 1:
        print("ValueError: the reason", file=sys.stderr)
        os.kill(os.getppid(), signal.SIGQUIT)
        time.sleep(0.5)
        sys.exit(1)


def start_child(member: Member) -> None:
    """The child's pid is in the file `child<epoch>`."""
    member.append(f"child{member.epoch}", str(subprocess.Popen(["sleep", "1000"]).pid))


def flood_stderr(member: Member) -> None:
    for _ in range(80):
        os.write(2, b"x" * 99_999 + b"\n")


def fail_unless_loaded_in_place(member: Member) -> None:
    if "--in-place" not in sys.argv:
        raise RuntimeError("asserted")


def fail_if_forked(member: Member) -> None:
    """Like a library that does not survive a fork."""
    if "fake_template" in Path("/proc/self/cmdline").read_text():
        raise RuntimeError("lost in the fork")


def fail_if_forked_and_marked_bad(member: Member) -> None:
    if member.has_file("bad"):
        fail_if_forked(member)


def fail_if_forked_in_epochs(member: Member, *epochs: int) -> None:
    if member.epoch in epochs:
        fail_if_forked(member)


# ---- while serving


def refuse_to_leave_first_epoch(member: Member) -> None:
    if member.epoch == 1:
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)


def lose_peer_when_file_is_removed(member: Member, name: str) -> None:
    while member.has_file(name):
        time.sleep(0.01)
    raise OSError("peer")


def lose_device_in_first_epoch(member: Member) -> None:
    if member.epoch == 1:
        time.sleep(0.3)
        raise OSError("device lost")


def compute_until_file_exists(member: Member, name: str, then_hangs: bool = False) -> None:
    from sglang_kevlar.config.plan import Paths
    from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter

    page = HeartbeatWriter(Paths(str(member.run_dir)).heartbeat(0, member.epoch, member.name))
    page.forward(1)
    member.say(status="ready")
    while not (then_hangs and member.has_file(name)):
        page.idle() if member.has_file(name) else page.forward(1)
        time.sleep(0.01)
    page.forward(0)
    time.sleep(1000)


def hang_in_forward_pass(member: Member) -> None:
    """Idle until the file `step` exists, then begin a forward pass that never ends."""
    from sglang_kevlar.config.plan import Paths
    from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter

    page = HeartbeatWriter(Paths(str(member.run_dir)).heartbeat(0, member.epoch, member.name))
    while not member.has_file("step"):
        page.idle()
        time.sleep(0.01)
    page.forward(0)
    time.sleep(1000)


def compute_until_hang(member: Member) -> None:
    """See `kevlar_testing.native_hangs`."""
    from kevlar_testing.native_hangs import hang_if_planted

    while True:
        hang_if_planted(member.run_dir)
        time.sleep(0.01)


def exit_slowly_in_first_epoch(member: Member, file: str, status: int) -> None:
    """Once ``file`` exists, exit the main thread only. The exit stays incomplete, as while much memory is freed."""
    if member.epoch == 1:
        wait_for_file(member, file)
        threading.Thread(target=time.sleep, args=(1000,)).start()
        exit_thread = {"x86_64": 60, "aarch64": 93}[platform.machine()]
        ctypes.CDLL(None).syscall(exit_thread, status)
