"""Finds a server's processes on this host, and makes sure that no other process is signalled.

The pids in the server's status may be stale, or belong to another host. So a pid is trusted only if the supervisor's
run directory has a record of it, with a matching process start time.
"""

from __future__ import annotations

import signal
from pathlib import Path

import msgspec
import psutil
import zmq

from sglang_kevlar.chaos.protocol import Command, CommandReply
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan, Paths, member_record
from sglang_kevlar.runtime.processes.linux import ProcessId, identify, send_signal

_SUPERVISOR = "sglang_kevlar.entrypoints.supervisor"


class NotLocalError(Exception):
    """The process does not belong to a server on this host. The message says why."""


class Processes:
    """The processes of one server, located through the pid of any of its supervisors."""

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
            raise NotLocalError(f"the supervisor (pid {supervisor}) has just exited") from None

    def find(self, name: str, pid: int | None = None) -> ProcessId:
        """Find a process. ``name``: ``frontend``, ``g0.supervisor``, ``g0.rank1`` or ``g0.detokenizer``.

        ``pid``: the pid that the status reports for it. Raises NotLocalError.
        """
        # A group may have several processes with the same name, so their record names include the pid.
        member = Path(self.paths.processes, member_record(name, pid)) if pid is not None else None
        path = member if member is not None and member.exists() else Path(self.paths.processes, name)
        try:
            recorded_pid, ticks = map(int, path.read_text(encoding="utf-8").split())
        except (OSError, ValueError):
            hint = "" if pid is None else f" (the status says pid {pid})"
            raise NotLocalError(f"{name} is not listed in {self.paths.processes}{hint}") from None
        if pid is not None and pid != recorded_pid:
            raise NotLocalError(f"{name}: the status says pid {pid}, but the run directory says {recorded_pid}")
        process = ProcessId(recorded_pid, ticks)
        if identify(process.pid) != process:
            raise NotLocalError(f"{name} (pid {process.pid}) has exited; that pid is unused or was reused")
        return process


def send(process: ProcessId, number: signal.Signals) -> bool:
    """Signal exactly this process. Returns False if it has exited. Raises NotLocalError if another user owns it."""
    try:
        return send_signal(process, number)
    except PermissionError:
        raise NotLocalError(f"pid {process.pid} belongs to another user: run this as the server's user") from None


def _run_dir(supervisor: int) -> str:
    try:
        command = psutil.Process(supervisor).cmdline()
    except psutil.Error:
        command = []
    if _SUPERVISOR not in command or "--run-dir" not in command[:-1]:
        raise NotLocalError(
            f"pid {supervisor} from the status is not a supervisor on this host. Faults are injected with signals: run "
            "this on the server's own host (inside its container), as its user"
        )
    return command[command.index("--run-dir") + 1]


#: Timeout for the reply of a rank, in milliseconds.
REPLY_TIMEOUT_MS = 5000


class InjectionError(Exception):
    """A rank did not carry out a fault injection command. The message says why."""


def send_command(endpoint: str, order: Command) -> CommandReply:
    """Send a fault injection command to a rank, and block until it replies. Raises InjectionError.

    The server must run with ``--allow-chaos``.
    """
    socket: zmq.Socket[bytes]
    with zmq.Context.instance().socket(zmq.REQ) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.connect(endpoint)
        socket.send(msgspec.json.encode(order))
        if not socket.poll(REPLY_TIMEOUT_MS):
            raise InjectionError(f"no reply within {REPLY_TIMEOUT_MS / 1000:g} s from {endpoint}")
        reply = msgspec.json.decode(socket.recv(), type=CommandReply)
    if reply.error:
        raise InjectionError(reply.error)
    return reply
