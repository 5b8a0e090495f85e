"""The little that the relay reads of a worker's stream: where events end, and whether the first one is a refusal."""

from __future__ import annotations

from collections.abc import Callable

from sglang_kevlar.router.external.http import MAX_RESPONSE_BYTES, message_of, parsed

#: how a stream that SGLang refuses with status 200 begins
ERROR_EVENT = b'data: {"error"'


class WholeEvents:
    """Joins the chunks of a stream, so that a client never gets half an event before a crash."""

    __slots__ = ("_event_end", "_partial", "_take")

    def __init__(self, event_end: bytes, take: Callable[[bytes], bool | None]) -> None:
        """``take`` gets one or more whole events."""
        self._event_end = event_end
        self._take = take
        self._partial = bytearray()

    def feed(self, chunk: bytes) -> bool | None:
        """Returns what ``take`` returns. Raises ConnectionError for an event that never ends."""
        if not self._partial and chunk.endswith(self._event_end):  # SGLang writes one event per chunk
            return self._take(chunk)
        searched = max(0, len(self._partial) - len(self._event_end))
        self._partial += chunk
        if (end := self._partial.rfind(self._event_end, searched)) >= 0:
            end += len(self._event_end)
            events = bytes(self._partial[:end])
            del self._partial[:end]
            return self._take(events)
        if len(self._partial) > MAX_RESPONSE_BYTES:
            raise ConnectionError(f"an event is longer than {MAX_RESPONSE_BYTES >> 20} MiB")
        return None


def refusal_in(first_events: bytes) -> tuple[int, str] | None:
    """The status and message of a refusal that came as the first event of a stream; None if there is none."""
    if not first_events.startswith(ERROR_EVENT) and b'"status_code"' not in first_events:
        return None
    event = parsed(first_events.partition(b"\n")[0].removeprefix(b"data:"))
    try:
        error = event["error"] if "error" in event else event["meta_info"]["finish_reason"]
        status = int(error.get("code") or error["status_code"])
    except (AttributeError, LookupError, TypeError, ValueError):
        return None
    return status, message_of(error, status)
