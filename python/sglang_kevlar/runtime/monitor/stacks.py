"""How a supervisor gets the stacks of a rank or a detokenizer, without harming a process that is only slow.

A thread of the process waits on a socket, and answers with the GIL held, so no stack changes while it is read. That
needs no signal, which would interrupt a system call, and no permission to trace the process.

The thread cannot answer while native code holds the GIL. It then answers when that code returns, which still shows the
line. Only a process that is about to be killed gets `DUMP_STACKS` instead: faulthandler needs no GIL, but crashes a
process whose threads run meanwhile.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import math
import re
import signal
import socket
import sys
import threading
import traceback
from itertools import islice, takewhile

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.hang_report import Collective, Frame, Stacks

#: No library of SGLang's uses this signal.
DUMP_STACKS = signal.SIGRTMIN + 7
#: how many of the main thread's innermost frames, other threads, and most recently used process groups an answer has
MAX_FRAMES, MAX_THREADS, MAX_PROCESS_GROUPS = 64, 16, 4
#: A request is one of these bytes. The second one says that the process is about to be killed.
_ASK, _ASK_DOOMED = b"s", b"d"
_DUMPED_THREAD = re.compile(r"(?:Current t|T)hread (0x\w+)")
_DUMPED_FRAME = re.compile(r'  File "(.*)", line (\d+) in (.*)')


# ---- the process's end


def serve_stacks(fd: int) -> None:
    """Answer the supervisor's requests on this socket, for as long as the process lives."""
    channel = socket.socket(fileno=fd)
    channel.set_inheritable(False)
    faulthandler.register(DUMP_STACKS, file=channel)  # type: ignore[arg-type]
    threading.Thread(target=_answer_requests, args=(channel,), name="stacks", daemon=True).start()


def _answer_requests(channel: socket.socket) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are meant for the main thread
    with contextlib.suppress(OSError):  # the supervisor has exited
        while request := channel.recv(1):
            main, threads = _own_stacks()
            answer = Stacks(main, threads, _last_collectives(is_doomed=request == _ASK_DOOMED))
            channel.sendall(b"\n" + msgspec.json.encode(answer) + b"\n")


def _own_stacks() -> tuple[tuple[Frame, ...], tuple[tuple[str, Frame], ...]]:
    # Before Python 3.11.9, a collection inside `_current_frames` can deadlock the interpreter (gh-106883).
    was_collecting = gc.isenabled()
    gc.disable()
    innermost = sys._current_frames()
    if was_collecting:
        gc.enable()
    del innermost[threading.get_ident()]  # this frame would keep itself and all others alive
    stacks = {
        ident: [
            _frame(frame.f_code.co_filename, line, frame.f_code.co_name)
            for frame, line in islice(traceback.walk_stack(top), MAX_FRAMES)
        ]
        for ident, top in innermost.items()
    }
    main = stacks.pop(threading.main_thread().ident or 0, [])
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return _main_stack(main), _places([(names.get(ident, hex(ident)), stack) for ident, stack in stacks.items()])


class _Recorded(msgspec.Struct, gc=False):
    """An entry of PyTorch's flight recorder."""

    process_group: tuple[str, str]
    profiling_name: str
    collective_seq_id: int
    p2p_seq_id: int
    is_p2p: bool
    input_sizes: msgspec.Raw
    retired: bool
    time_created_ns: int


class _Recording(msgspec.Struct):
    entries: list[_Recorded] = []


def _last_collectives(is_doomed: bool) -> tuple[Collective, ...]:
    """Empty if the flight recorder is off, or this PyTorch has another one: its functions are private."""
    c10d = sys.modules.get("torch._C._distributed_c10d")
    # NCCL's recorder queries CUDA events, which can block on a hung GPU, and breaks the capture of a CUDA graph.
    dumps = ("_dump_fr_trace_json", "_dump_nccl_trace_json") if is_doomed else ("_dump_fr_trace_json",)
    entries: list[_Recorded] = []
    for dump in dumps:
        with contextlib.suppress(Exception):
            entries += msgspec.json.decode(getattr(c10d, dump)(), type=_Recording).entries
    last: dict[tuple[str, str], _Recorded] = {}
    for entry in sorted(entries, key=lambda each: each.time_created_ns)[::-1]:
        last.setdefault(entry.process_group, entry)
    return tuple(map(_collective, islice(last.values(), MAX_PROCESS_GROUPS)))


def _collective(entry: _Recorded) -> Collective:
    name, description = entry.process_group
    return Collective(
        process_group=name if description in ("", "undefined") else f"{name} ({description})",
        number=entry.p2p_seq_id if entry.is_p2p else entry.collective_seq_id,
        operation=f"{entry.profiling_name} {bytes(entry.input_sizes)[:80].decode()}",
        is_finished=entry.retired,
    )


def _frame(file: str, line: int | None, function: str) -> Frame:
    """Leaves out the environment's path, which is long and may differ between hosts."""
    file = re.sub(r".*/(?:site|dist)-packages/", "", file)
    return Frame(file.encode(errors="replace").decode(), line or 0, function)


def _main_stack(frames: list[Frame]) -> tuple[Frame, ...]:
    """Without the frames outside `runtime.bootstrap.run_member`, which only tell how the process was started."""
    return tuple(takewhile(lambda frame: frame.function != "run_member", frames[:MAX_FRAMES]))


def _places(threads: list[tuple[str, list[Frame]]]) -> tuple[tuple[str, Frame], ...]:
    """The innermost frame of each thread that says more than that it waits for a lock or a queue."""
    places = []
    for name, stack in threads:
        telling = [frame for frame in stack if not frame.file.endswith(("/threading.py", "/queue.py"))]
        if stack and stack[0].function != _answer_requests.__name__:
            places.append((name, (telling or stack)[0]))
    return tuple(places[:MAX_THREADS])


# ---- the supervisor's end


class StackClient:
    """Asks one process for its stacks. Call `read` whenever the socket is readable."""

    def __init__(self) -> None:
        #: ``theirs`` is for `serve_stacks`; close it once the process has inherited it
        self._socket, self.theirs = socket.socketpair()
        self._socket.setblocking(False)
        self._partial = b""
        self.closed = False
        #: when the request was sent that the process has not answered; None if there is none
        self.asked_at: float | None = None
        #: to the last request
        self.answer: Stacks | None = None
        #: the threads that faulthandler has written since the last request, and when the last line of them came
        self._dumped: list[tuple[str, list[Frame]]] = []
        self.dumped_at = math.inf

    def fileno(self) -> int:
        return self._socket.fileno()

    def ask(self, is_doomed: bool) -> None:
        """A request that is still open is not repeated: the stacks are taken when the process answers."""
        self.answer = None
        self._dumped = []
        self.dumped_at = math.inf
        if self.asked_at is None:
            self.asked_at = clock.monotonic()
            with contextlib.suppress(OSError):  # the process has exited
                self._socket.send(_ASK_DOOMED if is_doomed else _ASK)

    def read(self) -> bytes:
        """Returns the lines that faulthandler has written."""
        try:
            data = self._socket.recv(1 << 16)
        except BlockingIOError:
            return b""
        except OSError:
            data = b""
        self.closed = not data
        *lines, self._partial = (self._partial + data).split(b"\n")
        for line in lines:
            self._on_line(line.decode(errors="replace"))
        return b"".join(line + b"\n" for line in lines if line and not line.startswith(b"{"))

    def _on_line(self, line: str) -> None:
        if line.startswith("{"):
            self.asked_at = None
            with contextlib.suppress(msgspec.DecodeError):  # faulthandler has written into it
                self.answer = msgspec.json.decode(line, type=Stacks)
        elif thread := _DUMPED_THREAD.match(line):
            self._dumped.append((thread[1], []))
        elif self._dumped and (frame := _DUMPED_FRAME.match(line)):
            self._dumped[-1][1].append(_frame(frame[1], int(frame[2]), frame[3]))
            self.dumped_at = clock.monotonic()

    def dumped(self) -> Stacks:
        """What the process has written for `DUMP_STACKS`. faulthandler lists the main thread last."""
        if not self._dumped:
            return Stacks()
        *others, (_, main) = self._dumped
        return Stacks(_main_stack(main), _places(others))

    def close(self) -> None:
        self._socket.close()
        self.theirs.close()
