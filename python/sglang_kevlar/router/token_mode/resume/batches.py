"""Converts the outputs of external workers into the batch messages that worker groups send."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any

import msgspec
from sglang.srt.beam_search.types import BeamSearchSequence
from sglang.srt.managers.io_struct import BatchEmbeddingOutput, BatchStrOutput, BeamSearchOutput
from sglang.srt.utils.weight_versions import WeightVersionSpan

from sglang_kevlar.router.token_mode.resume.events import Beam, Meta, Version
from sglang_kevlar.router.token_mode.resume.messages import REFUSED_AT_ONCE
from sglang_kevlar.router.token_mode.resume.response import LOGPROBS, Row
from sglang_kevlar.upstream.adapter import outputs_api

_OPTIONAL = {field.name: None for field in msgspec.structs.fields(BatchStrOutput) if field.required}


def ended(rid: str, status: int, message: str) -> Row:
    """The final output of a request that a worker rejected or failed."""
    kind = "BadRequestError" if status < 500 else "InternalServerError"
    reason: dict[str, Any] = {"type": "abort", "status_code": status, "message": message, "err_type": kind}
    if status == 400:
        reason[REFUSED_AT_ONCE] = True
    return Row(rid, "", array("q"), 0, 0, 0, Meta(0), reason)


def batch_of(rows: Sequence[Row]) -> BatchStrOutput:
    """Build one batch. A request may have only one row, because SGLang appends each output to the request's state."""
    usage = [(row.meta.prompt_tokens - row.offset, row.meta.cached_tokens, row.meta.num_retractions) for row in rows]
    fields: dict[str, Any] = {
        "rids": [row.rid for row in rows],
        "finished_reasons": [row.reason and _as_scheduler_reports(row.reason) for row in rows],
        "output_strs": [row.text for row in rows],
        **outputs_api.token_fields([row.tokens for row in rows]),
        **outputs_api.usage_fields(usage),
        "completion_tokens": [row.count for row in rows],
        "reasoning_tokens": [row.reasoning_tokens for row in rows],
        "weight_versions": [_versions(row) for row in rows],
    }
    if any(row.logprobs for row in rows):
        fields |= _logprob_fields(rows)
    for ours, theirs in (("output_hidden_states", "hidden_states"), *((name, name) for name in _PASSED_THROUGH)):
        if any(getattr(row.meta, theirs) is not None for row in rows):
            fields[ours] = [getattr(row.meta, theirs) for row in rows]
    if any(row.beams for row in rows):
        fields["beam_search_output"] = [_beams(row.beams) for row in rows]
    return BatchStrOutput(**{**_OPTIONAL, **fields})


def _logprob_fields(rows: Sequence[Row]) -> dict[str, Any]:
    fields = {}
    for side in ("input", "output"):
        for name in LOGPROBS:
            columns = [_columns(row.logprobs.get(f"{side}_{name}", ()), name) for row in rows]
            fields[f"{side}_{name}_val"] = [values for values, _ in columns]
            fields[f"{side}_{name}_idx"] = [tokens for _, tokens in columns]
    return fields


def _as_scheduler_reports(reason: dict[str, Any]) -> dict[str, Any]:
    """SGLang's OpenAI endpoints stream an abort as an error only if its status is an `HTTPStatus`, not an int."""
    status = reason.get("status_code")
    return {**reason, "status_code": _STATUSES.get(status, status)} if isinstance(status, int) else reason


_STATUSES = {status.value: status for status in HTTPStatus}
_PASSED_THROUGH = ("routed_experts", "indexer_topk")


def _versions(row: Row) -> list[WeightVersionSpan] | None:
    """The weight versions of this segment's tokens. The frontend does not know when the worker's weights change."""
    generated = row.count - row.offset
    # A response without tokens has one empty span. SGLang accepts no other empty span.
    if row.meta.weight_version is None or (row.offset and not generated):
        return None
    spans = row.meta.weight_versions or [Version(row.meta.weight_version, 0, generated)]
    offset = row.offset
    return [WeightVersionSpan(version=one.version, start=offset + one.start, end=offset + one.end) for one in spans]


def _beams(beams: Sequence[Beam] | None) -> BeamSearchOutput | None:
    if beams is None:
        return None
    return BeamSearchOutput(
        sequences=[
            BeamSearchSequence(
                tokens=beam.output_ids,
                text=beam.text,
                finish_reason=beam.meta_info.get("finish_reason"),
                beam_score=beam.meta_info.get("sequence_score"),
            )
            for beam in beams
        ]
    )


def _columns(entries: Sequence[Any], name: str) -> tuple[list[Any], list[Any]]:
    """Split entries ``[logprob, token, text]``, or one list of them per position, into logprobs and token ids."""
    if name == "token_logprobs":
        return [entry[0] for entry in entries], [entry[1] for entry in entries]
    listed = [entry or () for entry in entries]
    return (
        [[one[0] for one in entry] or None for entry in listed],
        [[one[1] for one in entry] or None for entry in listed],
    )


def embedding(rid: str, response: dict[str, Any]) -> BatchEmbeddingOutput:
    """``response``: the worker's response to ``/encode``."""
    meta = response["meta_info"]
    states = response.get("pooled_hidden_state")
    usage = (meta.get("prompt_tokens", 0), meta.get("cached_tokens", 0), meta.get("num_retractions", 0))
    return BatchEmbeddingOutput(
        rids=[rid],
        finished_reasons=[meta.get("finish_reason") or {"type": "stop"}],
        embeddings=[response["embedding"]],
        **outputs_api.usage_fields([usage]),
        placeholder_tokens_idx=None,
        placeholder_tokens_val=None,
        pooled_hidden_states=None if states is None else [states],
    )
