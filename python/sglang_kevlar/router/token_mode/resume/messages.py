"""Messages to the frontend that only an external worker's channel sends."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

#: Marks the finish reason of a request that the worker rejected with an HTTP error, not with an abort output.
REFUSED_AT_ONCE = "refused_at_once"


@dataclass(frozen=True)
class ApproximateOutput:
    """From here on, the response to ``rid`` may differ from a failure-free run."""

    rid: str
    #: A clause that says why.
    why: str


@dataclass(frozen=True)
class LinkedMediaOutput:
    """The worker loads the media of request ``rid`` itself (`InFlight.has_linked_media`)."""

    rid: str


@dataclass(frozen=True)
class WorkerFieldsOutput:
    """The next outputs of request ``rid`` have these fields of the worker's ``meta_info`` (`worker_meta`)."""

    rid: str
    fields: dict[str, Any]
