"""A group supervisor with light members that the test scripts. They start cold, or are forked by a fake fork server.

The supervisor itself is forked from a process that has done its imports.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import zmq

from kevlar_testing import warm
from kevlar_testing.fakes import behaviors
from kevlar_testing.paths import UNIT_PROGRAMS
from kevlar_testing.processes import alive
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan, Paths
from sglang_kevlar.core.group_messages import GroupReportMessage, KillGroupMessage

#: unique to this process, because other processes may run these tests at the same time
LAUNCH_ID = f"{os.getpid():07x}b"


SUPERVISOR = UNIT_PROGRAMS / "group_supervisor.py"


def supervisor_environment(launch_id: str) -> dict[str, str]:
    """The environment in which a supervisor finds the fake members, and they know their launch."""
    search = os.pathsep.join([str(UNIT_PROGRAMS), os.environ.get("PYTHONPATH", "")])
    return {**os.environ, "PYTHONPATH": search, "KEVLAR_TEST_LAUNCH_ID": launch_id}


class Group:
    """A supervisor under test, and the frontend's end of its socket."""

    def __init__(self, run_dir: Path, warm: bool) -> None:
        self.run_dir = run_dir
        self.warm = warm
        self.paths = Paths(str(run_dir))
        self.configure()
        self.context = zmq.Context()
        self.listen()
        self.process: Any = None
        #: the standard error of the supervisor and its members
        self.errors: Any = None
        self.pids: set[int] = set()

    def configure(
        self,
        on_device: bool = False,
        makes_next: bool = False,
        rank_environment: dict[str, str] | None = None,
        **settings: Any,
    ) -> None:
        quick = {"restart_backoff": 0.05, "restart_backoff_max": 0.4, "reform": "off"}
        kevlar = KevlarArgs(**{**quick, **settings})
        plan = LaunchPlan(
            version=1, upstream="", launch_id=LAUNCH_ID, kevlar=kevlar, tp_size=2, pp_size=1, gpu_ids=[[0, 0]],
            on_device=on_device, makes_next=makes_next, host="", port=0, server_args_file="",
            rank_environment=rank_environment or {},
        )  # fmt: skip
        Path(self.paths.plan).write_bytes(msgspec.json.encode(plan))

    def behave(self, point: str, behavior: behaviors.Behavior | None, *arguments: object) -> None:
        """``point``: "supervisor", "template", or a member's name, alone or followed by ".load" or ".serve"."""
        behaviors.assign(self.run_dir, point, behavior, *arguments)

    def listen(self) -> None:
        self.router = self.context.socket(zmq.ROUTER)
        self.router.bind(self.paths.control)

    def start(self, fail_fast: bool = False) -> None:
        self._close_errors()
        reader, writer = os.pipe()
        self.errors = open(reader, "rb")  # noqa: SIM115
        self.process = warm.start_python(
            SUPERVISOR,
            *(str(self.run_dir), str(int(self.warm)), str(int(fail_fast))),
            env=supervisor_environment(LAUNCH_ID),
            stdout=writer,
            stderr=writer,
            imported=warm.Imported.SUPERVISION,
        )
        os.close(writer)

    def _close_errors(self) -> None:
        if self.errors is not None:
            self.errors.close()

    def report(self, condition: Callable[[GroupReportMessage], bool], timeout: float = 30) -> GroupReportMessage:
        """The next report that fulfils the condition."""
        deadline = time.monotonic() + timeout
        while self.router.poll(max(0, (deadline - time.monotonic()) * 1000)):
            self.identity, data = self.router.recv_multipart()
            report = msgspec.msgpack.decode(data, type=GroupReportMessage)
            self.pids |= {member.pid for member in report.members}
            if condition(report):
                return report
        raise AssertionError("no such report")

    def ready(self, after: int = 0) -> GroupReportMessage:
        return self.report(lambda r: r.phase == "ready" and r.epoch > after)

    def kill_group(self, epoch: int, planned: bool = False, **fields: Any) -> None:
        message = KillGroupMessage(group=0, epoch=epoch, cause="fenced by the test", planned=planned, **fields)
        self.router.send_multipart([self.identity, msgspec.msgpack.encode(message)])

    def wait(self) -> int:
        assert self.process is not None
        return self.process.wait(30)

    def messages(self) -> list[dict[str, str]]:
        return [msgspec.json.decode(line) for line in (self.run_dir / "status").read_bytes().splitlines()]

    def leftovers(self) -> list[str]:
        """Files of epochs, in the run directory and in shared memory."""
        return [path.name for path in self.run_dir.glob("g0e*")] + [
            name for name in os.listdir("/dev/shm") if LAUNCH_ID in name
        ]

    def end(self) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.kill()
            self.process.wait()
        self._close_errors()
        self.router.close(linger=0)
        self.context.term()
        for name in os.listdir("/dev/shm"):
            if LAUNCH_ID in name:
                os.unlink(f"/dev/shm/{name}")
        # Kill the children that members started and recorded. The next supervisor would have killed them.
        for noted in self.run_dir.glob("child*"):
            for pid in map(int, noted.read_text().split()):
                if alive(pid):
                    os.kill(pid, signal.SIGKILL)


def first_free_file(pid: int) -> int:
    """The number of the next file that this process will open. With this as the limit, it can open none."""
    used = set(map(int, os.listdir(f"/proc/{pid}/fd")))
    return next(number for number in range(len(used) + 1) if number not in used)


def limit_without_pipes(pid: int) -> int:
    """The highest limit of open files with which a supervisor can open no pipe.

    `first_free_file` may be less than the number of descriptors that it polls. poll(2) then fails, which it never does
    in a process that has only reached its limit.
    """
    used = set(map(int, os.listdir(f"/proc/{pid}/fd")))
    return [number for number in range(len(used) + 2) if number not in used][1]


def pid_of(report: GroupReportMessage, name: str) -> int:
    return next(member.pid for member in report.members if member.name == name)
