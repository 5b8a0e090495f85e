"""Lets another worker group answer a request that its own group has failed with an internal error.

Either the group or the request is the cause, and only another group can tell. If that one answers, the client does not
learn of the failure, and it counts against the first group (`control.detection`). If it fails, too, the client gets its
error, and no group is blamed.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from sglang.srt.managers.io_struct import BatchEmbeddingOutput

from sglang_kevlar.control.routing import RequestRouter
from sglang_kevlar.frontend.client_side import BatchOutput
from sglang_kevlar.frontend.finish_reasons import Reason, is_internal_error
from sglang_kevlar.frontend.groups import WorkerGroups
from sglang_kevlar.frontend.in_flight import InFlight
from sglang_kevlar.frontend.requests import Requests
from sglang_kevlar.upstream.adapter import outputs_api

logger = logging.getLogger(__name__)


@dataclass
class Doubt:
    """A failure of which it is not known yet whether the group or the request was the cause."""

    group: int
    epoch: int
    #: what the group said
    reason: Reason
    #: whether the group failed before it had made a token
    at_once: bool
    #: whether another group has answered, so that the group was the cause
    settled: bool = False


class SecondOpinions:
    def __init__(self, groups: WorkerGroups, router: RequestRouter, requests: Requests) -> None:
        self._groups = groups
        self._router = router
        self._requests = requests

    def asks_another(self, request: InFlight, batch: BatchOutput, i: int) -> bool:
        """Look at output ``i`` of a batch. Returns True if it is a failure that another group has to judge, so that the
        client does not get it."""
        reason = batch.finished_reasons[i]
        tokens = 0 if isinstance(batch, BatchEmbeddingOutput) else len(outputs_api.tokens(batch, i))
        if request.doubt is not None:
            self._judge(request, request.doubt, tokens, reason)
            return False
        return is_internal_error(reason) and self._ask(request, tokens, reason)

    def _ask(self, request: InFlight, tokens: int, reason: Reason) -> bool:
        entry, attempt = request.entry, request.entry.attempt
        assert attempt is not None
        # The latency of a health probe is not measured. It asks about its own group.
        if request.waits_since is None or not self._requests.journal.may_go_on_elsewhere(entry):
            return False
        serving = self._router.having(self._requests.weights_for(entry))
        others = {group: load for group, load in serving.items() if group != attempt.group}
        if not others:
            return False
        logger.warning("Request %r failed on worker group %d; retrying on another group", entry.rid, attempt.group)
        request.doubt = Doubt(attempt.group, attempt.epoch, reason, at_once=not (entry.had_token or tokens))
        self._requests.take_away(entry)
        self._requests.move(request, min(others, key=lambda group: (others[group].tokens, group)))
        return True

    def _judge(self, request: InFlight, doubt: Doubt, tokens: int, reason: Reason) -> None:
        ended_well = reason is not None and reason.get("type") != "abort"
        # A first token says enough only if the first group had none. Otherwise a later one may fail again.
        if not doubt.settled and (ended_well or (doubt.at_once and tokens)):
            doubt.settled = True
            self._groups.on_internal_error(doubt.group, doubt.epoch, request.likeness)
