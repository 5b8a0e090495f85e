"""The little that the relay reads of a worker's response: where events end, and whether one reports a fault."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from sglang_kevlar.core.faults import ABORT, Fault
from sglang_kevlar.http_common.event_splitter import whole_events
from sglang_kevlar.router.workers import faults
from sglang_kevlar.router.workers.http import message_of, parsed
from sglang_kevlar.router.workers.partial_events import PartialEvents

#: how a stream that SGLang refuses with status 200 begins
ERROR_EVENT = b'data: {"error"'
#: how an error begins in the streams of all APIs
ERROR_EVENTS = (ERROR_EVENT, b"event: error\n", b"event: response.failed\n", b'{"error"')

#: By route: every event that `FaultGate` has to look at contains one of these. Searching is much cheaper than parsing.
_MARKS = {
    "/generate": (b'"abort"', b'{"error"'),
    "/v1/messages": (b"event: error", b"event: message_", b"event: content_block_stop"),
    "/v1/responses": (b"event: response.failed", b".done\n"),
}
_DEFAULT_MARKS = (b'"abort"', b'{"error"', b'"server_interrupted"')
#: Events with which SGLang tidies up before it reports an error. A client that had them could not be given more text.
#: The next event always follows at once.
_TIDYING = re.compile(
    rb"event: (?:content_block_stop\n|response\.[\w.]+\.done\n"
    rb'|message_start\n.*"input_tokens": ?0[,}](?!.*"cache_read))'
)
#: Keep-alives between two events (`http_common.keep_alive`), and comments that proxies send as such. They are dropped,
#: because each event counts as output. The router sends keep-alives of its own.
_KEEP_ALIVES = re.compile(rb'(?:[ \r\n]|:[^\n]*\n|data: \{"type":"keepalive"\}\n\n)+')
#: The Messages API has no status in its errors (ERROR_TYPE_MAP in SGLang's entrypoints/anthropic/serving.py).
_STATUS_OF_ERROR_TYPE = {"rate_limit_error": 429, "api_error": 500, "overloaded_error": 503}
#: The Responses API reports each error as ``server_error``, so only the message shows what happened.
_ABORT_MESSAGES = ("Abort", "Generation aborted")


class WholeEvents:
    """Joins the chunks of a stream, so that a client never gets half an event before a crash."""

    __slots__ = ("_event_end", "_partial", "_partials", "_take")

    def __init__(
        self, event_end: bytes, take: Callable[[bytes], bool | None], partial: bytearray, partials: PartialEvents
    ) -> None:
        """``take`` gets one or more whole events. ``partial``: an empty buffer of ``partials``."""
        self._event_end, self._take = event_end, take
        self._partial, self._partials = partial, partials

    def feed(self, chunk: bytes) -> bool | None:
        """Returns what ``take`` returns. Raises FaultError for an event that never ends."""
        if not self._partial and (keep_alives := _KEEP_ALIVES.match(chunk)) is not None:
            chunk = chunk[keep_alives.end() :]
        if not self._partial and chunk.endswith(self._event_end):  # SGLang writes one event per chunk
            return self._take(chunk)
        chunk = chunk.replace(b"\r", b"")  # a proxy may end lines with CRLF; JSON has no raw CR
        if events := whole_events(self._partial, chunk, self._event_end):
            return self._take(events)
        self._partials.check(self._partial)
        return None


class FaultGate:
    """Passes a stream's events on, up to the first one that reports a fault. That one and all later ones are held."""

    __slots__ = ("_has_output", "_held", "_is_decode_worker", "_on_fault", "_take", "has_fault", "marks")

    def __init__(
        self,
        path: str,
        is_decode_worker: bool,
        take: Callable[[bytes], bool | None],
        on_fault: Callable[[Fault, bytes], None],
        has_output: Callable[[], bool],
    ) -> None:
        """``on_fault`` is called once at most, with the event. ``has_output``: whether ``take`` has got any generated
        output."""
        self.marks = _MARKS.get(path, _DEFAULT_MARKS)
        self._is_decode_worker, self._take = is_decode_worker, take
        self._on_fault, self._has_output = on_fault, has_output
        self._held: list[bytes] = []
        #: whether events are held until `release`
        self.has_fault = False

    @property
    def is_holding(self) -> bool:
        return bool(self._held)

    def feed(self, events: bytes) -> bool | None:
        """Returns what ``take`` returns."""
        if not self._held:
            for mark in self.marks:
                if events.find(mark) >= 0:
                    break
            else:
                return self._take(events)
        for event in re.findall(rb"(?s).+?(?:\n\n|\Z)", events) if events.count(b"\n\n") > 1 else [events]:
            self._held.append(event)
            if self.has_fault or _TIDYING.match(event) or (len(self._held) > 1 and event.startswith(b":")):
                continue
            if (fault := fault_in(_data_of(event), self._has_output(), self._is_decode_worker)) is not None:
                self.has_fault = True
                self._on_fault(fault, event)
            elif self.flush():
                return True
        return None

    def release(self) -> bool | None:
        """Pass on the fault, and from now on all events."""
        self.marks, self.has_fault = (), False
        return self.flush()

    def close(self) -> None:
        """Break the reference cycles, which would keep the request until the next garbage collection."""
        self._held = []
        del self._take, self._on_fault, self._has_output

    def flush(self) -> bool | None:
        held, self._held = self._held, []
        return self._take(b"".join(held)) if held else None


def _data_of(event: bytes) -> Any:
    return parsed(event[event.find(b"data:") + len(b"data:") :])


def fault_in_body(body: bytes, path: str, is_decode_worker: bool) -> Fault | None:
    """The fault that a response reports although its status is 200."""
    marks = {"/v1/messages": b'"end_turn"', "/v1/responses": b'"failed"'}
    if not any(body.find(mark) >= 0 for mark in ([marks[path]] if path in marks else _DEFAULT_MARKS)):
        return None
    response = parsed(body)
    found = (
        fault_in(each, True, is_decode_worker) for each in (response if isinstance(response, list) else [response])
    )
    return next(filter(None, found), None)


def fault_in(event: Any, has_output: bool, is_decode_worker: bool) -> Fault | None:
    """The fault that a parsed event or response of any API reports. See `faults.of_status` for the parameters."""
    try:
        if reason := (event.get("meta_info") or {}).get("finish_reason"):
            return faults.of_finish_reason(reason, has_output, is_decode_worker)
        if error := (event.get("response") or event).get("error"):
            message = message_of(error, 500)
            if error.get("code") == "server_error" and message.startswith(_ABORT_MESSAGES):
                return ABORT
            return faults.of_status(_status_of(error, message), message, has_output, is_decode_worker)
        reasons = {choice.get("finish_reason") for choice in event.get("choices") or ()}
        if "server_interrupted" in reasons and not has_output:  # Kimi K3's word for every abort and error
            return faults.queue_full("the worker interrupted it")
        # The Messages API reports an abort as the end of the turn.
        is_end_of_turn = (event.get("delta") or event).get("stop_reason") == "end_turn"
    except (AttributeError, TypeError):
        return None
    return ABORT if is_end_of_turn or reasons & {"abort", "server_interrupted"} else None


def _status_of(error: dict[str, Any], message: str) -> int:
    if isinstance(code := error.get("code"), int):
        return code
    if code == "server_error":
        return 503 if message.startswith((*faults.QUEUE_MESSAGES, faults.RUNNING_TIMEOUT)) else 500
    return _STATUS_OF_ERROR_TYPE.get(str(error.get("type")), 400)
