"""Carries the outcome of a request from the tokenizer manager to the HTTP middleware.

SGLang's endpoint code sits between the two, and would lose the reason for a failure.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.fleet import as_told_to_routers
from sglang_kevlar.core.marks import Marks
from sglang_kevlar.server.fast_path import CarriedLines, FastPathStream

#: key of the `RequestOutcome` in the ASGI scope
SCOPE_KEY = "kevlar"

#: Key in the ASGI messages of a resumable stream. The value is `StreamProgress.offset` at the time of the message.
OFFSET_KEY = "kevlar.offset"


class StreamProgress(Protocol):
    """The progress of a request that outlives its connection (`streams.resumable.progress`)."""

    #: tokens that the endpoint has received, summed over all choices
    offset: int

    @property
    def recorded(self) -> object | None:
        """The outputs that a lost frontend had recorded; None for a new request."""

    @property
    def is_restored(self) -> bool:
        """Whether a lost frontend had recorded any output, which the client may have got."""

    def forget_output(self) -> None:
        """A request that is not streamed starts again (`InFlight.may_start_again`)."""

    def name(self, obj: Any) -> None:
        """Give SGLang's request object the stream's id, unless the client chose an id."""

    def watch(self, outputs: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
        """Wrap the outputs of a generate call, to record each before the endpoint gets it."""


class CarriedProgress(StreamProgress, CarriedLines, Protocol):
    """The progress of a stream that carries its record to a router (`streams.carried.record`)."""


@dataclass(slots=True)
class RequestOutcome:
    """The outcome of one HTTP request, shared by all its sub-requests if it is a batch or has n > 1.

    `server.output_processor` sets ``first_token`` just before it gives the first output of any sub-request to the
    endpoint. Code that ends a sub-request with an error calls ``fail`` first. `server.middleware` then tells the
    client.
    """

    failure: Failure | None = None
    first_token: bool = False
    #: cancels the endpoint when its client disconnects; call once the whole request is read
    end_with_client: Callable[[], None] | None = None
    #: starts a stream's response; call when a sub-request goes to a group. None once it was called.
    on_dispatch: Callable[[], None] | None = None
    #: whether a sub-request has a grammar, which only its group can refuse, and which the client should get a 400 for
    has_unchecked_grammar: bool = False
    #: the path and the headers of the HTTP request
    path: str = ""
    headers: Sequence[tuple[bytes, bytes]] = ()
    #: whether the endpoint has returned or raised
    has_ended: bool = False
    #: whether the client has disconnected
    left: bool = False
    #: whether the response has started, so that the status code is fixed
    delivered: bool = False
    #: whether this is a request for the model, to a server with --fleet on
    in_fleet: bool = False
    #: whether another server gets it after a 503, as long as it is not ``delivered`` (`server.fleet`)
    is_retried_by_router: bool = False
    #: whether a sub-request was given to `Failover`
    submitted: bool = False
    #: whether the request was rejected as harmful to workers, so that it must not be relayed to one either
    is_unsafe: bool = False
    #: the marks of all sub-requests, as of the last output that the endpoint was given
    marks: Marks = field(default_factory=dict)
    #: the error that SGLang's code was handling when it made a response with status 500
    cause: BaseException | None = None
    #: ids of the sub-requests in flight, in order (`core.dispatcher` keeps them)
    rids: dict[str, None] = field(default_factory=dict)
    #: bytes of the features of all images, video and audio in the HTTP request (`server.media`)
    media: int = 0
    #: the size of the body; only known if the request has images, video or audio
    body_bytes: int = 0
    #: orders the requests that have left `MediaQueue` once; None until then
    media_turn: int | None = None
    #: how long it has waited there, which counts for SGLang's waiting timeout
    media_waited_s: float = 0.0
    #: whether it has waited there while no group served (`Entry.was_held`)
    was_held: bool = False
    #: progress of a request with an Idempotency-Key (`streams.resumable`), or None
    kept: StreamProgress | None = None
    #: Progress of a stream that carries its record, or None. Unlike a ``kept`` one, it ends with its connection.
    carried: CarriedProgress | None = None
    #: the fast path on which tokens bypass the endpoint, if the endpoint need not process them
    fast_path: FastPathStream | None = None

    def fail(self, failure: Failure) -> bool:
        """Record a failure, unless there already is one.

        Returns True if this is the first failure. The caller then aborts the other sub-requests.
        """
        if self.failure is not None:
            return False
        self.failure = as_told_to_routers(failure) if self.in_fleet else failure
        return True


def outcome_of(request: Any) -> RequestOutcome | None:
    """The outcome of a starlette request; None for requests without HTTP (Engine, warm-up) and for WebSockets."""
    return None if request is None else request.scope.get(SCOPE_KEY)
