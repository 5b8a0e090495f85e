"""Writes SGLang's crash dump (``--crash-dump-folder``) when a worker group crashes or hangs.

SGLang writes its dump once, in one step, and then exits. This frontend keeps serving. So at the crash it only copies
the references to its requests. It then pickles a few of them in each iteration of the event loop, and a thread writes
the bytes. A thread that pickled too would compete with the streams for the GIL.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import pickle
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

from sglang_kevlar.core import clock
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import Event, GroupLost, HangReported

logger = logging.getLogger(__name__)

#: A frontend keeps its first dump, which shows how a crash loop began, and the latest ones.
MAX_DUMPS = 5
#: One iteration of the event loop pickles so many requests, or fewer if they reach this size.
SLICE_REQUESTS = 8
SLICE_BYTES = 256 << 10
#: how long a shutdown waits for the dumps that are being written
SHUTDOWN_TIMEOUT_S = 3.0
#: The hang report of a verdict comes within this time before or after the group is lost. The dump waits for it.
HANG_REPORT_WITHIN_S = 2.5
POLL_INTERVAL_S = 0.05
#: The newest protocol whose pickles can be nested as they are: it has no frames, and explicit indexes into the memo.
_PROTOCOL = 3


@dataclass(frozen=True)
class _Crash:
    """A dump that is still to be written."""

    path: Path
    #: when the group was lost (wall-clock time)
    at: float
    #: SGLang's entries for the requests that finished in the five minutes before
    finished: list[Any]
    #: SGLang's ``ReqState`` of each request that was in flight, on any group
    unfinished: list[Any]
    loss: GroupLost
    #: as ``at``, in monotonic seconds
    lost_at: float


class CrashDumps(RequestHooks):
    def __init__(self, manager: Any, owner: str) -> None:
        """``manager``: SGLang's tokenizer manager. ``owner``: distinguishes this frontend's files from all others."""
        self._manager = manager
        self._owner = owner
        #: by group: its last crash or hang
        self._losses: dict[int, GroupLost] = {}
        #: by group: its last hang report, and when that came
        self._hang_reports: dict[int, tuple[HangReported, float]] = {}
        #: the latest crash whose dump has not begun; it replaces an earlier one
        self._next: _Crash | None = None
        self._writer: asyncio.Task[None] | None = None
        #: the dumps that this object has written, oldest first; it deletes no other file
        self._written: list[Path] = []

    def on_membership(self, event: Event) -> None:
        """Note why a group is lost. `on_group_lost` follows when the group's last outputs have been delivered."""
        if isinstance(event, GroupLost) and (event.is_crash or event.kind in ("hang", "stopped")):
            self._losses[event.group] = event
        elif isinstance(event, HangReported):
            self._hang_reports[event.group] = event, clock.monotonic()

    def on_group_lost(self, group: int, epoch: int) -> None:
        manager = self._manager
        loss = self._losses.get(group)
        if loss is None or loss.epoch != epoch:
            return
        del self._losses[group]
        has_requests = bool(manager.crash_dump_request_list or manager.rid_to_state)
        if not manager.crash_dump_folder or not has_requests:
            return
        # SGLang's name, with a suffix: groups may crash in the same second, and so may this frontend.
        name = f"crash_dump_{time.strftime('%Y-%m-%d_%H-%M-%S')}_{self._owner}-g{group}e{epoch}.pkl"
        path = Path(manager.crash_dump_folder, os.getenv("HOSTNAME", socket.gethostname()), name)
        requests = list(manager.crash_dump_request_list), list(manager.rid_to_state.values())
        crash = _Crash(path, time.time(), *requests, loss, clock.monotonic())
        if self._writer is None:
            self._writer = asyncio.create_task(self._write_all(crash))
        else:
            self._next = crash

    async def finish(self, timeout_s: float | None = SHUTDOWN_TIMEOUT_S) -> None:
        """Wait for the dumps that are being written, and give them up after the timeout."""
        if self._writer is None:
            return
        _, unfinished = await asyncio.wait([self._writer], timeout=timeout_s)
        for writer in unfinished:
            logger.warning("A crash dump is not written, because the server shuts down")
            writer.cancel()

    async def _write_all(self, crash: _Crash | None) -> None:
        while crash is not None:
            try:
                await self._write(crash)
            except Exception as error:
                logger.warning("Cannot write the crash dump %s: %r. Check --crash-dump-folder", crash.path, error)
            crash = self._next
            self._next = None
        self._writer = None

    async def _write(self, crash: _Crash) -> None:
        from sglang_kevlar.upstream.adapter import dumps_api  # its seams are optional

        finished = (partial(dumps_api.finished_record, entry) for entry in crash.finished)
        unfinished = (partial(_unfinished_record, state, crash.at) for state in crash.unfinished)
        records = itertools.chain(finished, unfinished)
        slices = self._with_end(_pickled_dump(dumps_api.settings(self._manager), records, dumps_api.redacted), crash)
        await _write_whole(crash.path, crash.path.with_name(f".crash_dump_{self._owner}.tmp"), slices)
        counts = len(crash.finished), len(crash.unfinished)
        logger.warning("Dumped %d finished and %d unfinished requests after the crash to %s", *counts, crash.path)
        self._written.append(crash.path)
        if len(self._written) > MAX_DUMPS:
            await asyncio.to_thread(_remove, self._written.pop(1))

    async def _with_end(self, slices: Iterable[bytes], crash: _Crash) -> AsyncIterator[bytes]:
        """Complete the pickle. The hang report is its last entry, because it may come last."""
        for data in slices:
            yield data
        if crash.loss.kind == "hang":
            yield _opcodes("hang_report") + _opcodes(await self._wait_for_hang_report(crash)) + pickle.SETITEM
        yield pickle.STOP

    async def _wait_for_hang_report(self, crash: _Crash) -> str | None:
        """The verdict's report. If that does not come, an earlier one of the epoch, or None."""
        while True:
            event, came_at = self._hang_reports.get(crash.loss.group, (None, 0.0))
            text = event.report.text if event is not None and event.epoch == crash.loss.epoch else None
            is_of_verdict = text is not None and came_at >= crash.lost_at - HANG_REPORT_WITHIN_S
            if is_of_verdict or clock.monotonic() >= crash.lost_at + HANG_REPORT_WITHIN_S:
                return text
            await asyncio.sleep(POLL_INTERVAL_S)


def _unfinished_record(state: Any, now: float) -> tuple[Any, ...]:
    """As in SGLang's dump, but the request is not marked as finished: it resumes."""
    from sglang.srt.observability.req_time_stats import convert_time_to_realtime

    output = state.out_list[-1] if state.out_list else state.get_crash_dump_output()
    return state.obj, output, convert_time_to_realtime(state.time_stats.created_time), now


def _pickled_dump(
    settings: dict[str, Any], records: Iterable[Callable[[], Any]], redacted: Callable[[Any], Any]
) -> Iterator[bytes]:
    """The slices of one pickle of ``{**settings, "requests": [...]}``, without its end. Each slice computes only its
    own ``records``."""
    entries = b"".join(_opcodes(key) + _setting(value) + pickle.SETITEM for key, value in settings.items())
    yield pickle.PROTO + bytes([_PROTOCOL]) + pickle.EMPTY_DICT + entries + _opcodes("requests") + pickle.EMPTY_LIST
    pending = bytearray()
    left_out = 0
    for count, record in enumerate(records, 1):
        try:
            pending += _opcodes(redacted(record())) + pickle.APPEND
        except Exception:
            left_out += 1
        if count % SLICE_REQUESTS == 0 or len(pending) >= SLICE_BYTES:
            yield bytes(pending)
            pending.clear()
    if left_out:
        logger.warning("%d requests are missing from the crash dump, because they cannot be pickled", left_out)
    yield bytes(pending) + pickle.SETITEM


def _setting(value: Any) -> bytes:
    try:
        return _opcodes(value)
    except Exception:  # a model's own code (--trust-remote-code); SGLang writes None too
        return pickle.NONE


def _opcodes(value: Any) -> bytes:
    """The pickle of ``value`` without its protocol header and its end. It pushes the value on an unpickler's stack."""
    return pickle.dumps(value, _PROTOCOL, fix_imports=False)[2:-1]


async def _write_whole(path: Path, temporary: Path, slices: AsyncIterator[bytes]) -> None:
    """The file appears whole or not at all. Raises OSError."""
    file = await asyncio.to_thread(_create, temporary)
    try:
        async for data in slices:
            await asyncio.to_thread(file.write, data)
        await asyncio.to_thread(file.close)
        await asyncio.to_thread(temporary.replace, path)
    finally:
        await asyncio.to_thread(_discard, file, temporary)


def _create(path: Path) -> BinaryIO:
    path.parent.mkdir(parents=True, exist_ok=True)
    return path.open("wb")


def _discard(file: BinaryIO, path: Path) -> None:
    with contextlib.suppress(OSError):  # a full disk refuses the buffered bytes again
        file.close()
    _remove(path)


def _remove(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        logger.warning("Cannot delete %s: %s. Check --crash-dump-folder", path, error.strerror)
