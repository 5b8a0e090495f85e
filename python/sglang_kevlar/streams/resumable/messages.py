"""Encodes the outputs of a resumable stream, so that a peer frontend can decode them and resume the request."""

from __future__ import annotations

from collections.abc import Mapping

from sglang.srt.managers.io_struct import BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.cluster import wire
from sglang_kevlar.cluster.batches import UnknownShapeError, cut
from sglang_kevlar.server.response_sink import BatchOutput
from sglang_kevlar.streams.resumable.progress import Progress


def write(batch: BatchOutput, streams: Mapping[int, Progress]) -> None:
    """Record the outputs of resumable streams. ``streams`` maps a row of ``batch`` to that stream's progress."""
    owners = [row if row in streams else None for row in range(len(batch.rids))]
    try:
        by_row = cut(batch, owners)
    except UnknownShapeError as problem:
        for progress in streams.values():
            progress.unrecordable = f"its output cannot be recorded: {problem}"
        return
    for row, message in by_row.items():
        try:
            streams[row].messages.append(wire.encode(message))
        except wire.NotEncodableError as problem:
            streams[row].unrecordable = f"its output cannot be recorded: {problem}"


def read(message: bytes) -> BatchStrOutput | BatchTokenIDOutput:
    """Decode a recorded output. Raises `wire.NotEncodableError` if it is not the output of one request."""
    batch = wire.decode_output(message)
    if not isinstance(batch, BatchStrOutput | BatchTokenIDOutput) or len(batch.rids) != 1:
        raise wire.NotEncodableError(f"{type(batch).__name__} is not the output of one request")
    return batch
