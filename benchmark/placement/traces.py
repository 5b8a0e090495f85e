"""Reads the public traces, in the formats of their sources. A ValueError names the file and the bad line."""

from __future__ import annotations

import csv
import datetime
import itertools
import json
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

#: prompt tokens for each of a row's ``hash_ids``
TRACE_BLOCK = 512
#: Of the recorded agents, the first so many conversations are used. Each ends at the first of these limits.
AGENT_CONVERSATIONS = 150
MIN_TURNS = 5
MAX_TURNS = 60
MAX_PROMPT_TOKENS = 128_000
MAX_PAUSE_S = 60.0
#: The agents' ids hold only within a conversation. This share of tools and system prompt is taken to be common to all.
COMMON_SYSTEM_SHARE = 0.75


class Row(NamedTuple):
    """A request."""

    #: its earliest arrival, in seconds since the first request
    at: float
    prompt_tokens: int
    output_tokens: int
    #: Equal ids mean an equal prefix. The last block may be partial.
    hash_ids: tuple[int, ...]
    #: A client sends a request only after the response to its last one, and a pause. None for a single request.
    client: int | None = None
    pause_s: float = 0.0


def by_client(rows: Iterable[Row]) -> list[list[Row]]:
    clients: dict[object, list[Row]] = {}
    for row in rows:
        clients.setdefault(object() if row.client is None else row.client, []).append(row)
    return [*clients.values()]


class PrefixNames:
    """Gives each block an id that stands for its whole prefix, because some traces reuse ids after other prefixes."""

    def __init__(self) -> None:
        self._ids: dict[tuple[int, Hashable], int] = {}

    def of(self, contents: Iterable[Hashable], prompt_tokens: int) -> tuple[int, ...]:
        """Blocks beyond ``contents`` equal no others."""
        ids = [-1]
        padded = itertools.chain(contents, itertools.repeat(object()))
        for content in itertools.islice(padded, -(-prompt_tokens // TRACE_BLOCK)):
            ids.append(self._ids.setdefault((ids[-1], content), len(self._ids)))
        return tuple(ids[1:])


def read_mooncake(path: Path) -> list[Row]:
    """JSON lines. A prompt that extends an earlier one of several blocks is the next turn of that conversation."""
    rows = []
    names = PrefixNames()
    for number, line in enumerate(path.read_text("utf-8-sig").splitlines(), 1):
        if not line.strip():
            continue
        with _naming(f"{path}, line {number}"):
            fields = json.loads(line)
            prompt_tokens = max(1, int(fields["input_length"]))
            if len(fields["hash_ids"]) not in (-(-prompt_tokens // TRACE_BLOCK), prompt_tokens // TRACE_BLOCK):
                raise ValueError(f"hash_ids must have one id for each {TRACE_BLOCK} tokens of input_length")
            at = float(fields["timestamp"]) / 1000
            hash_ids = names.of(fields["hash_ids"], prompt_tokens)
            rows.append(Row(at, prompt_tokens, max(1, int(fields["output_length"])), hash_ids))
    return [*_with_clients(_in_order(rows, path))]


def _with_clients(rows: list[Row]) -> Iterator[Row]:
    #: by the last full block of each conversation's latest prompt
    clients: dict[int, int] = {}
    for number, row in enumerate(rows):
        blocks = row.hash_ids[1 : row.prompt_tokens // TRACE_BLOCK]
        if not blocks:
            yield row
            continue
        client = next((clients.pop(block) for block in reversed(blocks[:-1]) if block in clients), number)
        clients[blocks[-1]] = client
        yield row._replace(client=client)


def read_azure(path: Path) -> list[Row]:
    """CSV, which says nothing about prefixes."""
    rows = []
    names = PrefixNames()
    lines = csv.DictReader(path.read_text("utf-8-sig").splitlines())
    for fields in lines:
        with _naming(f"{path}, line {lines.line_num}"):
            at = datetime.datetime.fromisoformat(fields["TIMESTAMP"]).timestamp()
            prompt_tokens = max(1, int(fields["ContextTokens"]))
            rows.append(Row(at, prompt_tokens, max(1, int(fields["GeneratedTokens"])), names.of((), prompt_tokens)))
    return _in_order(rows, path)


def read_agents(folder: Path) -> list[list[Row]]:
    """The turns of each conversation, without sub-agents. ``folder`` has a JSON file for each conversation."""
    names = PrefixNames()
    conversations = (_agent_turns(path, names) for path in sorted(folder.glob("trace_*.json")))
    usable = [*itertools.islice((turns for turns in conversations if len(turns) >= MIN_TURNS), AGENT_CONVERSATIONS)]
    if not usable:
        raise ValueError(f"{folder} has no file trace_*.json with at least {MIN_TURNS} turns")
    return usable


def _agent_turns(path: Path, names: PrefixNames) -> list[Row]:
    turns = []
    with _naming(str(path)):
        recorded = json.loads(path.read_text("utf-8-sig"))
        common = int(COMMON_SYSTEM_SHARE * (recorded["tool_tokens"] + recorded["system_tokens"])) // TRACE_BLOCK
        step = TRACE_BLOCK // recorded["block_size"]
        for turn in [each for each in recorded["requests"] if each["type"] != "subagent"][:MAX_TURNS]:
            if turn["in"] > MAX_PROMPT_TOKENS:
                break
            own = [(path.name, block) for block in turn["hash_ids"][step - 1 :: step][common:]]
            hash_ids = names.of([*range(common), *own], turn["in"])
            pause_s = min(MAX_PAUSE_S, turn.get("think_time") or 0.0)
            turns.append(Row(0.0, turn["in"], max(1, turn["out"]), hash_ids, pause_s=pause_s))
    return turns


def _in_order(rows: list[Row], path: Path) -> list[Row]:
    rows.sort(key=lambda row: row.at)
    if not rows or rows[0].at == rows[-1].at:
        raise ValueError(f"{path} needs requests with different timestamps")
    return [row._replace(at=row.at - rows[0].at) for row in rows]


@contextmanager
def _naming(place: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{place}: {error!r}") from None
