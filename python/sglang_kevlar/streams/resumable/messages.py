"""Encodes the outputs of a resumable stream, so that a peer frontend can decode them and resume the request."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Protocol

import msgspec
from sglang.srt.managers.io_struct import BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.cluster import wire
from sglang_kevlar.cluster.batches import UnknownShapeError, cut
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.server.response_sink import BatchOutput


class RecordedOutput(msgspec.Struct, frozen=True, array_like=True):
    #: SGLang's message, as `wire` encodes it. Its request id is empty, because each frontend has its own.
    output: bytes
    state: TakeoverState


class Recorder(Protocol):
    #: why further outputs cannot be recorded, or None
    unrecordable: str | None

    def add(self, rid: str, position: float, message: bytes) -> None: ...


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(RecordedOutput)


def write(batch: BatchOutput, streams: Mapping[int, Recorder], states: Mapping[int, TakeoverState]) -> None:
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
            streams[row].add(batch.rids[row], position(batch, row), encode(output, states[row]))
        except wire.NotEncodableError as problem:
            streams[row].unrecordable = f"its output cannot be recorded: {problem}"


def position(batch: BatchOutput, row: int) -> float:
    """How many output tokens the request has with this row. Infinite for its last row, which may add none."""
    return math.inf if batch.finished_reasons[row] is not None else batch.completion_tokens[row]


def encode(output: BatchOutput, state: TakeoverState) -> bytes:
    """Raises `wire.NotEncodableError`."""
    anonymous = msgspec.structs.replace(output, rids=[""], http_worker_ipcs=None)
    return _encoder.encode(RecordedOutput(wire.encode(anonymous), state))


def read(message: bytes) -> tuple[BatchStrOutput | BatchTokenIDOutput, TakeoverState]:
    """Decode a recorded output. Raises `wire.NotEncodableError` if it is not the output of one request."""
    try:
        recorded = _decoder.decode(message)
    except msgspec.MsgspecError as error:
        raise wire.NotEncodableError(f"not a recorded output: {error}") from error
    output = wire.decode_output(recorded.output)
    if not isinstance(output, BatchStrOutput | BatchTokenIDOutput) or len(output.rids) != 1:
        raise wire.NotEncodableError(f"{type(output).__name__} is not the output of one request")
    return output, recorded.state
