"""SGLang's rules for a scheduler's queue, which the frontend follows for the requests that it holds or moves."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure

#: the fields of SGLang's ``ServerArgs`` that `QueueRules.from_flags` reads
QUEUE_FLAG_NAMES = (
    "enable_priority_scheduling",
    "schedule_low_priority_values_first",
    "default_priority_value",
    "max_queued_requests",
    "disable_priority_preemption",
    "priority_scheduling_preemption_threshold",
)
#: the priority of a request that runs no model, and so needs no place in a batch
NEVER_QUEUED = math.inf
#: with SGLang's status and text
QUEUE_FULL = Failure(503, "The request queue is full.", "queue_full", RETRY_AFTER_S)
DISPLACED = Failure(503, "The request is aborted by a higher priority request.", "queue_full", RETRY_AFTER_S)
WAITING_TIMEOUT = Failure(503, "Request waiting timeout reached.", "timeout", RETRY_AFTER_S)


class QueueRules(NamedTuple):
    #: 1 if high values go first, -1 if low values do, 0 without --enable-priority-scheduling
    priority_sign: int = 0
    default_priority: int | None = None
    #: --max-queued-requests, for all DP ranks of one group together
    max_queued: int | None = None
    #: a request preempts running ones whose priority is lower by more than this; None without preemption
    preemption_threshold: int | None = None

    @classmethod
    def from_flags(cls, flags: Mapping[str, Any], dp_ranks: int = 1) -> QueueRules:
        is_enabled, is_low_first, default, limit, never_preempts, threshold = map(flags.get, QUEUE_FLAG_NAMES)
        sign = (-1 if is_low_first else 1) if is_enabled else 0
        max_queued = limit * dp_ranks if isinstance(limit, int) else None
        return cls(sign, default, max_queued, threshold if sign and not never_preempts else None)

    def priority_of(self, given: Any) -> int:
        """A request's priority, where a higher one always goes first. ``given``: its field, which is not validated."""
        if not self.priority_sign:
            return 0
        try:
            value: int | None = int(given)  # a worker also takes 5.0 and "5"
        except (TypeError, ValueError, OverflowError):
            value = self.default_priority
        return -sys.maxsize if value is None else self.priority_sign * value
