"""Retries a request that its worker group has failed with an internal error, to find out what the cause was.

* After most errors the cause is the group or the request, and only another group can tell. If that group answers, the
  client does not learn of the failure, and it counts against the first group (`core.failure_detection`).
* After NaN logits the cause may also be corrupt KV, which restarts preserve and other groups copy. So the retry has a
  cache salt of its own and recomputes everything, in another group if there is one. If the retry gets past the failed
  position, the cached KV is discarded (`core.kv_discards`).

If the retry fails too, the client gets the error. No group is blamed and no cache is touched.
"""

from __future__ import annotations

import logging
import time
from array import array
from dataclasses import dataclass
from http import HTTPStatus

from sglang.srt.managers.io_struct import BatchEmbeddingOutput

from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.finish_reasons import Reason, is_internal_error, is_non_finite
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.kv_discards import KvDiscards
from sglang_kevlar.core.response_sink import BatchOutput
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.upstream.adapter import outputs_api

logger = logging.getLogger(__name__)


@dataclass
class PendingRetry:
    """A failure whose cause is not known yet."""

    group: int
    epoch: int
    #: what the group said
    reason: Reason
    #: whether the group failed before it had made a token
    at_once: bool
    #: monotonic time
    failed_at: float
    #: all output tokens before the failed position, also those that the client has not got
    output_ids: array[int]
    #: whether the retry has shown that the request was not the cause
    settled: bool = False


class Retries:
    def __init__(self, groups: WorkerGroups, router: RequestRouter, requests: Dispatcher, discards: KvDiscards) -> None:
        self._groups = groups
        self._router = router
        self._requests = requests
        self._discards = discards

    def asks_another(self, request: InFlight, batch: BatchOutput, i: int) -> bool:
        """Look at output ``i`` of a batch. Returns True if it is a failure after which the request is retried, so that
        the client does not get it."""
        reason = batch.finished_reasons[i]
        tokens = array("q") if isinstance(batch, BatchEmbeddingOutput) else array("q", outputs_api.tokens(batch, i))
        doubt = request.doubt
        if doubt is not None and not doubt.settled:
            self._judge(request, doubt, tokens, reason)
        if not is_non_finite(reason):
            return doubt is None and is_internal_error(reason) and self._retry(request, tokens, reason)
        assert reason is not None
        # A retry that has got past the last NaN may meet corruption that came later.
        has_failed_afresh = doubt is not None and is_non_finite(doubt.reason) and not doubt.settled
        if not has_failed_afresh:
            if self._retry(request, tokens, dict(reason)):
                return True
            reason["status_code"] = HTTPStatus.INTERNAL_SERVER_ERROR  # nothing shows that the request is to blame
        is_clients = reason["status_code"] == HTTPStatus.BAD_REQUEST
        reason["err_type"] = "BadRequestError" if is_clients else "InternalServerError"
        return False

    def avoid_full_group(self, request: InFlight, group: int) -> None:
        """Migrate a request for which the queue of ``group`` is full. It tries each group once, then waits."""
        request.full_groups |= {group}
        serving = self._router.having(self._requests.weights_for(request.entry))
        others = serving.keys() - request.full_groups
        if others and request.waits_since is not None and self._requests.may_move(request):
            self._requests.abort_attempt(request)
            self._requests.take_away(request.entry)
            self._requests.move(request, min(others, key=lambda other: (serving[other].tokens, other)))

    def _retry(self, request: InFlight, tokens: array[int], reason: Reason) -> bool:
        entry, attempt = request.entry, request.entry.attempt
        assert attempt is not None
        # The latency of a health probe is not measured. It asks about its own group.
        if request.waits_since is None or not self._requests.journal.is_migratable(entry):
            return False
        serving = self._router.having(self._requests.weights_for(entry))
        others = [group for group in serving if group != attempt.group]
        if not others and not is_non_finite(reason):
            return False
        target = min(others, key=lambda group: (serving[group].tokens, group), default=attempt.group)
        how = ""
        if is_non_finite(reason):
            request.avoid_cached_kv()
            how = " without cached KV"
        said = "Request %r failed on worker group %d; retrying on group %d%s: %.300s"
        logger.warning(said, entry.rid, attempt.group, target, how, reason and reason.get("message"))
        at_once = not (entry.had_token or tokens)
        request.doubt = PendingRetry(
            attempt.group, attempt.epoch, reason, at_once, time.monotonic(), entry.delivered + tokens
        )
        self._requests.take_away(entry)
        self._requests.move(request, target)
        return True

    def _judge(self, request: InFlight, doubt: PendingRetry, tokens: array[int], reason: Reason) -> None:
        if is_non_finite(doubt.reason):
            self._judge_kv(request, doubt, tokens)
            return
        ended_well = reason is not None and reason.get("type") != "abort"
        # A first token says enough only if the first group had none. Otherwise a later one may fail again.
        if ended_well or (doubt.at_once and tokens):
            doubt.settled = True
            self._groups.on_internal_error(doubt.group, doubt.epoch, request.likeness)

    def _judge_kv(self, request: InFlight, doubt: PendingRetry, tokens: array[int]) -> None:
        entry, position = request.entry, len(doubt.output_ids)
        if len(entry.delivered) + len(tokens) <= position:
            return
        doubt.settled = True
        if (entry.delivered + tokens)[:position] != doubt.output_ids:
            return  # the retry sampled other tokens, so it proves nothing; a client could flush caches this way
        if self._discards.recurs(doubt.failed_at) and entry.attempt is not None and entry.attempt.group != doubt.group:
            self._groups.on_internal_error(doubt.group, doubt.epoch, request.likeness)
        evidence = f"Request {entry.rid!r} got NaN logits on worker group {doubt.group}, and none without cached KV"
        self._discards.request(doubt.failed_at, evidence)
