"""What a plain server's channel tells the frontend, beside what every worker group does."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

#: marks the finish reason of a request that the worker refused with an error, and not with an output that aborts it
REFUSED_AT_ONCE = "refused_at_once"


@dataclass(frozen=True)
class ApproximateOutput:
    """From now on the answer ``rid`` is not exactly the one that its client would have got."""

    rid: str
    #: as half a sentence
    why: str


@dataclass(frozen=True)
class WorkerFieldsOutput:
    """The next outputs of request ``rid`` have these fields of the worker's ``meta_info`` (`worker_meta`)."""

    rid: str
    fields: dict[str, Any]


@dataclass(frozen=True)
class QueueFullOutput:
    """The worker's queue is full. Request ``rid`` waits for capacity there, unless the frontend migrates it."""

    rid: str
