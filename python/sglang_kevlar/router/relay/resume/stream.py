"""The interface between the relay, which owns the connections, and the code that resumes one API's streams."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

from sglang_kevlar.router.relay.resume.hold import EventHold
from sglang_kevlar.router.relay.resume.output_format import OutputFormat
from sglang_kevlar.router.relay.resume.transcript import Transcript, TranscriptBudget
from sglang_kevlar.router.shared.errors import CannotResumeError as CannotResumeError
from sglang_kevlar.router.workers.server_info import ServerFacts


class WorkerRefusedError(CannotResumeError):
    """The worker responded with an error status to a request of a resume."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"the worker refused it with status {status}: {message}")
        self.status = status

    @property
    def is_busy(self) -> bool:
        """Whether the worker would refuse any other request too."""
        return self.status in (429, 503)


class OtherPromptError(CannotResumeError):
    """The worker has found in a record that the stream began with another prompt, or other media."""


class OtherWeightsError(CannotResumeError):
    """The worker has found in a record that the stream began with other weights. No method may resume it there."""


class Worker(Protocol):
    """A worker, as one client's request uses it: with that client's headers, and with a prefill worker if needed.

    Both methods raise OSError if the connection breaks. Let that error pass: the relay decides what happens next.
    """

    @property
    def facts(self) -> ServerFacts: ...

    async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
        """POST a request that generates nothing, such as ``/v1/tokenize``. Returns the parsed response.

        Raises WorkerRefusedError.
        """

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        """POST a streamed request, and pass its events to ``take``, one or more whole events at a time.

        Returns at the end of the response. If ``take`` returns True or raises, the request is aborted at the worker.
        Several calls may run at once. Raises WorkerRefusedError.

        ``is_probe``: the prompt is the router's own, so its tokens count as neither reused nor recomputed.
        """


class Client(Protocol):
    """The client's side of a stream that is being resumed."""

    @property
    def redirects(self) -> int:
        """How often the request has migrated."""

    def write(self, events: bytes) -> None:
        """Send whole events. They are delivered once this returns, so record them first."""

    def mark_approximate(self, why: str) -> None:
        """Report that the response may differ from a failure-free one, before any event that may differ.

        ``why`` is a clause. Raises CannotResumeError under ``--moved-answers exact``.
        """


@dataclass(frozen=True)
class ReasoningMarkers:
    """The text around a model's reasoning, which the worker's reasoning parser removes from the response."""

    start: str
    end: str
    #: whether the model writes `start` where the generation prompt does not end with it
    model_writes_start: bool = True


@dataclass
class ResumeSettings:
    """What all streams of a router share."""

    budget: TranscriptBudget
    #: --moved-answers exact: replay a response instead of resuming it approximately
    exact_only: bool = False
    #: --hold-tool-calls: send a tool call only when it is complete
    holds_tool_calls: bool = False
    #: --hold-structured-output: the same for content under a grammar
    holds_structured_output: bool = False
    #: Whether all workers resume a stream from its record. Only then does the router rely on a record in advance.
    all_write_records: Callable[[], bool] = lambda: False
    #: the worker whose model and parsers the following fields describe; None until a `probe` has ended
    probed: ServerFacts | None = None
    #: None unless the chat route continues reasoning, and content after it, from a text with these markers
    reasoning_markers: ReasoningMarkers | None = None
    #: that of a request without template options; None if it is unknown
    output_format: OutputFormat | None = None
    #: by the JSON of a request's template options (`format_probe`)
    formats: dict[str, OutputFormat | None] = field(default_factory=dict)
    formats_lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class RelayedStream(ABC):
    """One streamed response, over all its attempts.

    The first attempt sends `first_body`, and passes the worker's events through `forward`. If the worker is lost before
    the client has received anything, the relay drops this object and starts again. Otherwise it calls `resume`.
    """

    #: how each event ends
    event_end = b"\n\n"
    #: whether the worker writes an event that reports a fault together with ``[DONE]``
    sends_faults_with_done = False
    #: whether the worker sends its headers at once, and its first event only after the queue and the prefill
    has_early_headers = False

    def __init__(
        self, path: str, body: bytes, request: dict[str, Any], facts: ServerFacts, settings: ResumeSettings
    ) -> None:
        """``request`` is ``body``, parsed. It is not validated: the worker decides whether it is acceptable.
        ``facts``: of the first worker."""
        self.path = path
        self.request = request
        self.settings = settings
        #: the body of the first attempt
        self.first_body = body
        self.transcript = Transcript(settings.budget)
        self._facts = facts
        #: None unless a part of the response is held back
        self._hold: EventHold | None = None

    @staticmethod
    @abstractmethod
    def is_reliable(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
        """Whether such a stream resumes wherever it is cut, without a replay that may differ.

        In front of workers of another SGLang release, other streams stay in token mode.
        """

    def why_unprotected(self, facts: ServerFacts) -> Literal["field", "replay"] | None:
        """Why a crash can end this stream with an error: a field needs the lost worker, or a replay may differ."""
        return None if self.is_reliable(self.request, facts, self.settings) else "replay"

    def forward(self, events: bytes) -> bytes:
        """Record whole events of the first attempt. Returns what the client gets, which may be empty.

        This runs once per token, so it must not parse the events.
        """
        if self._hold is not None and not (events := self._hold.release(events)):
            return events
        self.transcript.append(events)
        return events

    @property
    def is_verbatim(self) -> bool:
        """Whether `forward` always returns its argument. The relay may then send events before it records them."""
        return self._hold is None

    @property
    def has_tokens(self) -> bool:
        """Whether the events so far show that the prefill is done. Asked after each `forward` until it is true."""
        return True

    @property
    def is_recorded(self) -> bool:
        """False once the events have exceeded a bound, so that `resume` would raise TranscriptLostError."""
        return not self.transcript.is_lost

    @property
    def resumes_exactly_at_once(self) -> bool:
        """Whether `resume` is exact and replays nothing. A drain migrates only such streams."""
        return False

    def prefers_replay(self, facts: ServerFacts) -> bool:
        """Whether `resume` may begin with a replay, because that would be exact. Not of one that is exact at once."""
        return False

    @property
    def is_complete(self) -> bool:
        """Whether the client has received the stream's last event, or a worker's error event."""
        return self.transcript.last.endswith(b"data: [DONE]\n\n")

    @abstractmethod
    async def resume(self, worker: Worker, client: Client) -> None:
        """Write the rest of the response, to its last event. Raises CannotResumeError, TranscriptLostError, OSError.

        This worker may be lost too: the call may be cancelled at any ``await``, and is then repeated with another
        worker.
        """

    def discard_held(self) -> None:
        if self._hold is not None:
            self._hold.discard()

    def close(self) -> None:
        self.discard_held()
        self.transcript.close()
