"""SGLang's messages on a link: what the borrower writes and reads, and how the lender passes outputs on."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import AbortReq, BatchEmbeddingOutput, BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.cluster import batches, wire
from sglang_kevlar.core import clock
from sglang_kevlar.core.finish_reasons import is_poison
from sglang_kevlar.core.group_source import CannotSendError
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.siblings.lender import Lender, Loan
from sglang_kevlar.siblings.protocol import Output
from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.worker.messages import MISSING_ADAPTER, StartedReqOutput

_BATCHES = (BatchStrOutput, BatchTokenIDOutput, BatchEmbeddingOutput)


class BorrowerMessages:
    """Implements `source.Engine`."""

    def is_abort(self, message: Any) -> bool:
        return isinstance(message, AbortReq)

    def abort_of(self, rid: str, abort: AbortReq) -> AbortReq:
        return AbortReq(rid=rid, finished_reason=abort.finished_reason, abort_message=abort.abort_message)

    def encode_request(self, message: Any) -> bytes:
        try:
            return wire.encode(message)
        except wire.NotEncodableError as reason:
            raise CannotSendError(str(reason)) from reason

    def decode_output(self, payload: bytes) -> Any:
        output = wire.decode_output(payload)
        if not isinstance(output, (*_BATCHES, AbortReq, StartedReqOutput)):
            raise ValueError(f"{type(output).__name__} is no output of a request")
        if isinstance(output, _BATCHES):
            _check_rows(output)
        return output


def _check_rows(batch: Any) -> None:
    """An exception outside a row of the batch would end this frontend."""
    if not isinstance(batch.rids, list) or not all(isinstance(rid, str) for rid in batch.rids):
        raise ValueError("a batch has no request ids")


class LentOutputs(RequestHooks):
    """The outputs bypass this server's endpoints and their metrics, so that only the borrower counts the tokens."""

    def __init__(self, failover: SglangFailover, lender: Lender) -> None:
        self._dispatcher = failover.dispatcher
        self._journal = failover.journal
        self._lender = lender

    def on_lent_output(self, message: Any, rows: Mapping[int, InFlight]) -> None:
        loans = {row: loan for row, request in rows.items() if (loan := self._lender.loan_of(request)) is not None}
        if not loans:
            return
        if isinstance(message, AbortReq):
            self._on_aborted(message, rows[0], loans[0])
        elif isinstance(message, StartedReqOutput):
            _send(loans[0], msgspec.structs.replace(message, rid=loans[0].rid))
        else:
            self._on_batch(message, rows, loans)

    def _on_batch(self, batch: Any, rows: Mapping[int, InFlight], loans: Mapping[int, Loan]) -> None:
        now = clock.monotonic()
        for row in loans:
            request = rows[row]
            request.waits_since = now
            request.ended = batch.finished_reasons[row] is not None
            if not isinstance(batch, BatchEmbeddingOutput):
                self._journal.append_tokens(request.entry, outputs_api.tokens(batch, row))
        for client in {loan.client for loan in loans.values()}:
            its = {row: loan for row, loan in loans.items() if loan.client is client}
            try:
                _send(next(iter(its.values())), _part_of(batch, its))
            except (wire.NotEncodableError, batches.UnknownShapeError, CannotSendError) as problem:
                for row in its:
                    self._lender.hand_back(rows[row], f"its output cannot be sent: {problem}")
                continue
            for row in its:
                if rows[row].ended:
                    self._lender.end(rows[row])

    def _on_aborted(self, abort: AbortReq, request: InFlight, loan: Loan) -> None:
        reason, wire_rid = abort.finished_reason or {}, request.attempt.wire_rid
        request.ended = True
        message = str(reason.get("message", "")).replace(wire_rid, loan.rid)
        is_unavailable = reason.get("status_code") == HTTPStatus.SERVICE_UNAVAILABLE
        if not reason or is_unavailable or reason.get("err_type") == MISSING_ADAPTER:
            self._lender.hand_back(request, message or "its scheduler has aborted it")
            return
        _send(loan, AbortReq(rid=loan.rid, finished_reason={**reason, "message": message}))
        if is_poison(reason):  # the verdict is its borrower's, because this replica may be the cause
            self._dispatcher.detector.on_poison_elsewhere([(request.attempt.group, request.attempt.epoch)])
        self._lender.end(request)


def _part_of(batch: Any, loans: Mapping[int, Loan]) -> Any:
    """The rows of ``loans``, under the borrower's ids."""
    if not isinstance(batch, BatchEmbeddingOutput) and not batch.customized_info:  # this frontend may have set it
        batch = msgspec.structs.replace(batch, customized_info=None)
    (part,) = batches.cut(batch, [True if row in loans else None for row in range(len(batch.rids))]).values()
    return msgspec.structs.replace(part, rids=[loan.rid for loan in loans.values()])


def _send(loan: Loan, message: Any) -> None:
    loan.client.link.send(Output(wire.encode(message)))
