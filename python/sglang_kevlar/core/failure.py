"""Why a request failed, in the form in which its client is told."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

#: seconds that a client is told to wait after a 503
RETRY_AFTER_S = 5

#: the ``code`` of an error response, and a label of the metrics
FailureKind = Literal[
    "invalid",
    "no_group",
    "queue_full",
    "redirect_limit",
    "poison",
    "not_continuable",
    "weights",
    "shutdown",
    "timeout",
    "internal",
]


@dataclass(frozen=True, slots=True)
class Failure:
    """``message`` goes to the client. It names the request and the reason, never the request's content."""

    status: int
    message: str
    kind: FailureKind
    #: seconds for the Retry-After header; None if a retry would fail again
    retry_after: int | None = None
    #: False if it goes to our router, which resumes the response elsewhere or reports a failure of its own
    reaches_client: bool = True


class RefusedError(Exception):
    """A request is refused. ``failure`` goes to the client."""

    def __init__(self, status: int, message: str, retry_after: int | None = None) -> None:
        super().__init__(message)
        self.failure = Failure(status, message, "queue_full" if retry_after else "invalid", retry_after)


class InvalidRequestError(ValueError):
    """A scheduler could not accept this message.

    The error text goes to the client. SGLang maps every ValueError to status 400.
    """
