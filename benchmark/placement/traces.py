"""Reads traces in the format of Mooncake (Qin et al., FAST '25), and makes a small one for smoke tests."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import NamedTuple

#: prompt tokens for each of a row's ``hash_ids``
TRACE_BLOCK = 512


class Row(NamedTuple):
    #: seconds since the first request
    at: float
    prompt_tokens: int
    output_tokens: int
    #: Equal ids mean an equal prefix. The last block may be partial.
    hash_ids: tuple[int, ...]


def read_trace(path: Path) -> list[Row]:
    """The requests in the order of their arrival. A ValueError names the bad line."""
    rows = []
    #: Some traces reuse an id after different prefixes, so each id is renamed by its whole prefix.
    names: dict[tuple[int, int], int] = {}
    for number, line in enumerate(path.read_text().splitlines(), 1):
        if not line.strip():
            continue
        try:
            fields = json.loads(line)
            prompt_tokens, output_tokens = max(1, int(fields["input_length"])), max(1, int(fields["output_length"]))
            blocks, hash_ids = -(-prompt_tokens // TRACE_BLOCK), [-1]
            if len(fields["hash_ids"]) not in (blocks, prompt_tokens // TRACE_BLOCK):
                raise ValueError(f"hash_ids must have one id for each {TRACE_BLOCK} tokens of input_length")
            for given in [*fields["hash_ids"], -number][:blocks]:
                hash_ids.append(names.setdefault((hash_ids[-1], given), len(names)))
            rows.append(Row(float(fields["timestamp"]) / 1000, prompt_tokens, output_tokens, tuple(hash_ids[1:])))
        except (ValueError, KeyError, TypeError) as error:
            raise ValueError(f"{path}, line {number}: {error!r}") from None
    rows.sort(key=lambda row: row.at)
    if not rows or rows[0].at == rows[-1].at:
        raise ValueError(f"{path} needs requests with different timestamps")
    return [row._replace(at=row.at - rows[0].at) for row in rows]


def synthetic_trace(requests: int) -> list[Row]:
    """Sessions of several turns with a common first block, one request each second."""
    chance, rows, next_id = random.Random(0), [], 1
    sessions: list[tuple[int, ...]] = []
    for second in range(requests):
        history = sessions.pop(0) if len(sessions) > 8 and chance.random() < 0.6 else (0,)
        added = chance.randint(1, 16)
        sessions.append((*history, *range(next_id, next_id + added)))
        next_id += added
        rows.append(Row(second, TRACE_BLOCK * len(sessions[-1]), chance.randint(20, 400), sessions[-1]))
    return rows
