"""Finds the processes of a server on this host, and sends signals to no others.

The server's status gives pids. But it may be out of date, or come from another host. So a pid counts only if the run
directory of its supervisor has a record of it, with the time at which the process started.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

import msgspec
import psutil
import zmq

from sglang_kevlar.chaos.protocol import Obeyed, Order
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan, Paths, member_record
from sglang_kevlar.runtime.processes.process import ProcessId, identify, open_pidfd

_SUPERVISOR = "sglang_kevlar.entrypoints.supervisor"


class NotLocalError(Exception):
    """This is no process of the server on this host. The message says why."""


class Processes:
    """The processes of one server, found with the pid of any of its supervisors."""

    def __init__(self, supervisor: int) -> None:
        """Raises NotLocalError."""
        run_dir = _run_dir(supervisor)
        self.paths = Paths(run_dir)
        try:
            self.plan = read_json(self.paths.plan, LaunchPlan)
        except (OSError, msgspec.MsgspecError) as error:
            raise NotLocalError(
                f"the run directory {run_dir} cannot be read: {error}. Run this as the server's user"
            ) from None
        try:
            self.launcher = identify(psutil.Process(supervisor).ppid())
        except psutil.NoSuchProcess:
            raise NotLocalError(f"the supervisor (pid {supervisor}) has just ended") from None

    def find(self, name: str, pid: int | None = None) -> ProcessId:
        """Find a process. ``name``: ``frontend``, ``g0.supervisor``, ``g0.rank1`` or ``g0.detokenizer``.

        ``pid``: the pid that the status gives for it. Raises NotLocalError.
        """
        # A group may have several processes of one name. So the names of their records contain their pids.
        member = Path(self.paths.processes, member_record(name, pid)) if pid is not None else None
        path = member if member is not None and member.exists() else Path(self.paths.processes, name)
        try:
            recorded_pid, ticks = map(int, path.read_text(encoding="utf-8").split())
        except (OSError, ValueError):
            said = "" if pid is None else f" (the status says pid {pid})"
            raise NotLocalError(f"{name} is not on record in {self.paths.processes}{said}") from None
        if pid is not None and pid != recorded_pid:
            raise NotLocalError(f"{name}: the status says pid {pid}, the record {recorded_pid}")
        process = ProcessId(recorded_pid, ticks)
        if identify(process.pid) != process:
            raise NotLocalError(f"{name} (pid {process.pid}) has ended; that pid is free or another's")
        return process


def send(process: ProcessId, number: signal.Signals) -> bool:
    """Send a signal to exactly this process. False: it has ended. Raises NotLocalError if it belongs to another
    user."""
    pidfd = open_pidfd(process)
    if pidfd is None:
        return False
    try:
        signal.pidfd_send_signal(pidfd, number)
    except ProcessLookupError:
        return False
    except PermissionError:
        raise NotLocalError(f"pid {process.pid} belongs to another user: run this as the server's user") from None
    finally:
        os.close(pidfd)
    return True


def _run_dir(supervisor: int) -> str:
    try:
        command = psutil.Process(supervisor).cmdline()
    except psutil.Error:
        command = []
    if _SUPERVISOR not in command or "--run-dir" not in command[:-1]:
        raise NotLocalError(
            f"pid {supervisor}, which the status calls a supervisor, is none on this host. Faults are signals: run "
            "this on the server's own host (inside its container), as its user"
        )
    return command[command.index("--run-dir") + 1]


#: milliseconds within which a rank has to answer
PATIENCE = 5000


class InjectionError(Exception):
    """A rank did not obey. The message says why."""


def ask(endpoint: str, order: Order) -> Obeyed:
    """Order a rank to damage itself, and wait for the answer, which blocks the thread. Raises InjectionError.

    The server must run with ``--allow-chaos``.
    """
    socket: zmq.Socket[bytes]
    with zmq.Context.instance().socket(zmq.REQ) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.connect(endpoint)
        socket.send(msgspec.json.encode(order))
        if not socket.poll(PATIENCE):
            raise InjectionError(f"no answer within {PATIENCE / 1000:g} s from {endpoint}")
        answer = msgspec.json.decode(socket.recv(), type=Obeyed)
    if answer.error:
        raise InjectionError(answer.error)
    return answer
