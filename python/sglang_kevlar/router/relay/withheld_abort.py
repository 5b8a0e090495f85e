"""Keeps a worker's abort of a request to ``/generate``, which the client may get after all (`core.pause_aborts`)."""

from __future__ import annotations

from collections.abc import Mapping

from sglang_kevlar.http_common import response_marks
from sglang_kevlar.router.relay.client_response import ClientResponse
from sglang_kevlar.router.relay.resume.generate import GenerateStream
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, RelayedStream


class WithheldAbort:
    def __init__(self) -> None:
        #: a whole response, or the event with which a worker has ended a stream
        self._output = b""

    def keep_event(self, event: bytes) -> None:
        self._output = event

    def keep_body(self, body: bytes) -> bytes:
        """Returns the longest aborted response so far, because each worker has generated its own from the start."""
        self._output = max(body, self._output, key=len)
        return self._output

    def send_body(self, response: ClientResponse, marks: Mapping[str, str]) -> None:
        body = response_marks.in_body(self._output, marks) if marks else self._output
        response.start(200, [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(body))])
        response.finish(body)

    async def end_stream(
        self, response: ClientResponse, stream: RelayedStream | None, marks: Mapping[str, str]
    ) -> None:
        """Raises CannotResumeError, TranscriptLostError."""
        if not isinstance(stream, GenerateStream):
            raise CannotResumeError("its last worker did not respond with a stream")
        events = await stream.abort_events(self._output)
        if not response.has_started:
            response.start(200, [(b"content-type", b"text/event-stream; charset=utf-8")])
        response.finish(response_marks.in_events(events, marks) if marks else events)
