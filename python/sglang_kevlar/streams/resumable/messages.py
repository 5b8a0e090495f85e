"""Encodes the outputs of a resumable stream, so that a peer frontend can decode them and resume the request."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from sglang.srt.managers.io_struct import BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.cluster import wire
from sglang_kevlar.cluster.batches import UnknownShapeError, cut
from sglang_kevlar.server.response_sink import BatchOutput
from sglang_kevlar.streams.resumable.progress import Progress

#: A recorded output needs no request id, so that field has the id of its weights. Older versions ignore the field.
_WEIGHTS_ID_PREFIX = "weights id "


def write(batch: BatchOutput, streams: Mapping[int, Progress], weights_ids: Mapping[int, str]) -> None:
    """Record the outputs of resumable streams. ``streams`` and ``weights_ids`` are by row of ``batch``."""
    owners = [row if row in streams else None for row in range(len(batch.rids))]
    try:
        by_row = cut(batch, owners)
    except UnknownShapeError as problem:
        for progress in streams.values():
            progress.unrecordable = f"its output cannot be recorded: {problem}"
        return
    for row, message in by_row.items():
        rids = [_WEIGHTS_ID_PREFIX + weights_ids[row]]
        try:
            streams[row].messages.append(wire.encode(msgspec.structs.replace(message, rids=rids)))
        except wire.NotEncodableError as problem:
            streams[row].unrecordable = f"its output cannot be recorded: {problem}"


def read(message: bytes) -> BatchStrOutput | BatchTokenIDOutput:
    """Decode a recorded output. Raises `wire.NotEncodableError` if it is not the output of one request."""
    batch = wire.decode_output(message)
    if not isinstance(batch, BatchStrOutput | BatchTokenIDOutput) or len(batch.rids) != 1:
        raise wire.NotEncodableError(f"{type(batch).__name__} is not the output of one request")
    return batch


def weights_id_of(batch: BatchOutput) -> str:
    """The id of the weights that have computed an output from `read`; empty if it is unknown."""
    rid: str = batch.rids[0]
    return rid.removeprefix(_WEIGHTS_ID_PREFIX) if rid.startswith(_WEIGHTS_ID_PREFIX) else ""
