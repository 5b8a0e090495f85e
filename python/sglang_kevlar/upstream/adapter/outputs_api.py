"""Reads and builds the rows of SGLang's output batches. A row is the output of one request in one step.

All token ids of a batch lie in one array. Usage counts are in a frozen record that comes only with a request's first
output, its first after a retraction, and its last.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import BatchEmbeddingOutput, RequestOutputStats


def tokens(batch: Any, row: int) -> array[int]:
    """The new token ids in a row."""
    offsets = batch.output_ids_offsets
    return batch.output_ids_flat[offsets[row] : offsets[row + 1]]


def _stats(batch: Any, row: int) -> Any:
    return batch.request_stats[row] if batch.request_stats else None


def last_usage(state: Any) -> dict[str, Any]:
    """Fields of ``meta_info`` that a scheduler last reported for the tokenizer manager's ``ReqState``, if any."""
    if (stats := state.request_stats) is None:
        return {}
    return {"cached_tokens_details": stats.cached_tokens_details, "num_retractions": stats.retraction_count}


def cached_tokens(batch: Any, row: int, known: int) -> int:
    """How many prompt tokens hit the prefix cache. ``known`` is the result for a row that does not repeat the count."""
    stats = _stats(batch, row)
    return known if stats is None else int(stats.cached_tokens)


def set_cached_tokens(batch: Any, row: int, count: int) -> None:
    if (stats := _stats(batch, row)) is not None:
        batch.request_stats[row] = msgspec.structs.replace(stats, cached_tokens=count)


def was_retracted(batch: Any, row: int) -> bool:
    """True at least for the first output after the scheduler has retracted the request."""
    stats = _stats(batch, row)
    return stats is not None and bool(stats.retraction_count)


def token_fields(rows: Sequence[Sequence[int]]) -> dict[str, Any]:
    """The fields of a batch whose rows have these token ids."""
    flat = array("q")
    for row in rows:
        flat.extend(row)
    return {"output_ids_flat": flat, "output_ids_offsets": [0, *accumulate(map(len, rows))]}


def token_fields_of_rows(batch: Any, rows: Iterable[int]) -> dict[str, Any]:
    """The token fields of a batch that has only these rows of ``batch``. Embeddings have none."""
    return {} if isinstance(batch, BatchEmbeddingOutput) else token_fields([tokens(batch, row) for row in rows])


def usage_fields(usage: Sequence[tuple[int, int, int]]) -> dict[str, Any]:
    """The fields of a batch whose rows have these counts of prompt tokens, cached tokens and retractions."""
    stats = [
        RequestOutputStats(
            prompt_tokens=prompt,
            cached_tokens=cached,
            cached_tokens_details=None,
            retraction_count=retractions,
            image_tokens=0,
            audio_tokens=0,
            video_tokens=0,
            time_stats=None,
        )
        for prompt, cached, retractions in usage
    ]
    return {"request_stats": stats}
