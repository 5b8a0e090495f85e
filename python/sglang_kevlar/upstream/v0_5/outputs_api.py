"""See `v1_0.outputs_api`. In SGLang 0.5 every field of a batch is a list with an entry for each row."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import unwrap_from_pickle, wrap_as_pickle


def tokens(batch: Any, row: int) -> array[int]:
    return batch.output_ids[row]


def last_usage(state: Any) -> dict[str, Any]:
    return {}


def cached_tokens(batch: Any, row: int, known: int) -> int:
    return int(batch.cached_tokens[row])


def set_cached_tokens(batch: Any, row: int, count: int) -> None:
    batch.cached_tokens[row] = count


def was_retracted(batch: Any, row: int) -> bool:
    return bool(batch.retraction_counts and batch.retraction_counts[row])


def token_fields(rows: Sequence[Sequence[int]]) -> dict[str, Any]:
    return {"output_ids": list(rows)}


def token_fields_of_rows(batch: Any, rows: Iterable[int]) -> dict[str, Any]:
    return {}  # the token ids are a list like the others


def usage_fields(usage: Sequence[tuple[int, int, int]]) -> dict[str, Any]:
    names = ("prompt_tokens", "cached_tokens", "retraction_counts")
    return {name: [row[column] for row in usage] for column, name in enumerate(names)}


def split_with_timings(batch: Any, split: Callable[[Any], dict[int, Any]]) -> dict[int, Any]:
    # The timings of all requests may be in one pickle.
    parts = split(msgspec.structs.replace(batch, time_stats=unwrap_from_pickle(batch.time_stats)))
    for part in parts.values():
        part.time_stats = wrap_as_pickle(part.time_stats)
    return parts
