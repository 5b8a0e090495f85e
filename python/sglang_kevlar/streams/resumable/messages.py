"""Encodes the outputs of a resumable stream, so that a peer frontend can decode them and resume the request.

Each output carries its request's `TakeoverState`, in two fields that a recorded output has no other use for. Older
versions ignore them, whereas they would refuse a new field in a peer's message.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import msgspec
from sglang.srt.managers.io_struct import BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.cluster import wire
from sglang_kevlar.cluster.batches import UnknownShapeError, cut
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.server.response_sink import BatchOutput
from sglang_kevlar.streams.resumable.progress import Progress
from sglang_kevlar.upstream.adapter import outputs_api

#: begins the output's request id, whose rest is the fingerprint in `TakeoverState.identity`
_WEIGHTS_ID_PREFIX = "weights id "
#: begins the output's ``http_worker_ipcs``, whose rest is the JSON of the fields that the output has nowhere else
_STATE_PREFIX = "takeover state "

_state_decoder = msgspec.json.Decoder(TakeoverState)


def write(batch: BatchOutput, streams: Mapping[int, Progress], states: Mapping[int, TakeoverState]) -> None:
    """Record the outputs of resumable streams. ``streams`` and ``states`` are by row of ``batch``."""
    owners = [row if row in streams else None for row in range(len(batch.rids))]
    try:
        by_row = cut(batch, owners)
    except UnknownShapeError as problem:
        for progress in streams.values():
            progress.unrecordable = f"its output cannot be recorded: {problem}"
        return
    for row, output in by_row.items():
        try:
            streams[row].messages.append(wire.encode(_with_state(output, states[row])))
        except wire.NotEncodableError as problem:
            streams[row].unrecordable = f"its output cannot be recorded: {problem}"


def read(message: bytes) -> tuple[BatchStrOutput | BatchTokenIDOutput, TakeoverState]:
    """Decode a recorded output. Raises `wire.NotEncodableError` if it is not the output of one request."""
    output = wire.decode_output(message)
    if not isinstance(output, BatchStrOutput | BatchTokenIDOutput) or len(output.rids) != 1:
        raise wire.NotEncodableError(f"{type(output).__name__} is not the output of one request")
    return output, _state_of(output)


def _with_state(output: BatchOutput, state: TakeoverState) -> BatchOutput:
    identity = replace(state.identity, fingerprint="")
    rest = msgspec.structs.replace(state, identity=identity, cached_tokens=0, correct_drafts=[])
    encoded = None if rest == TakeoverState() else [_STATE_PREFIX + msgspec.json.encode(rest).decode()]
    rids = [_WEIGHTS_ID_PREFIX + state.identity.fingerprint]
    return msgspec.structs.replace(output, rids=rids, http_worker_ipcs=encoded)


def _state_of(output: BatchOutput) -> TakeoverState:
    encoded = _after(_STATE_PREFIX, output.http_worker_ipcs)
    try:
        rest = _state_decoder.decode(encoded) if encoded else TakeoverState()
    except msgspec.MsgspecError as error:
        raise wire.NotEncodableError(f"cannot decode the request's state: {error}") from error
    drafts = output.spec_correct_drafts_histogram
    return msgspec.structs.replace(
        rest,
        identity=replace(rest.identity, fingerprint=_after(_WEIGHTS_ID_PREFIX, output.rids)),
        cached_tokens=outputs_api.cached_tokens(output, 0, 0),
        correct_drafts=drafts[0] if drafts else [],
    )


def _after(prefix: str, column: list[str | None] | None) -> str:
    """What follows ``prefix`` in the only row of ``column``; empty if the row has something else."""
    value = column[0] if column else None
    return value.removeprefix(prefix) if value and value.startswith(prefix) else ""
