"""The requests of one run: drawn from a trace, or generated."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random

from placement.traces import TRACE_BLOCK, PrefixNames, Row

#: the length of a run, except with agents
REQUESTS = 4000
#: Agents begin within this time.
AGENTS_BEGIN_S = 120.0
#: Sub-agents begin this long after their parent's request.
FORK_AFTER_S = 10.0
#: only to estimate how many turns an agent has time for
NOMINAL_TOKEN_S = 0.02


def window(chance: Random, rows: Sequence[Row]) -> list[Row]:
    """Consecutive requests from a random place in a trace."""
    first = chance.randint(0, max(0, len(rows) - REQUESTS))
    return [row._replace(at=row.at - rows[first].at) for row in rows[first : first + REQUESTS]]


def agents(chance: Random, conversations: Sequence[list[Row]], users: int, work_s: float = 1800.0) -> list[Row]:
    """Each user works through random conversations, for about ``work_s``. None is used twice."""
    unused = chance.sample(conversations, len(conversations))
    rows = []
    for user in range(users):
        begins_at = chance.uniform(0, AGENTS_BEGIN_S)
        left_s = work_s
        while left_s > 0 and unused:
            for turn in unused.pop():
                if left_s > 0:
                    rows.append(turn._replace(at=begins_at, client=user))
                left_s -= turn.pause_s + NOMINAL_TOKEN_S * turn.output_tokens
    return rows


def sub_agents(chance: Random, users: int, forks: int = 4, work_s: float = 1800.0) -> list[Row]:
    """Each user's context of 16,000 to 64,000 tokens is forked by several sub-agents at once, which then work alone."""
    names = PrefixNames()
    rows: list[Row] = []
    for _ in range(users):
        at = chance.uniform(0, AGENTS_BEGIN_S)
        while at < work_s:
            context = [object()] * chance.randint(32, 128)
            tokens = TRACE_BLOCK * len(context)
            rows.append(Row(at, tokens, _length(chance, 200), names.of(context, tokens)))
            for _ in range(forks):
                rows += _turns(chance, names, context, len(rows), at + FORK_AFTER_S)
            at += chance.uniform(60, 180)
    return rows


def _turns(chance: Random, names: PrefixNames, context: list[object], client: int, at: float) -> Iterator[Row]:
    tokens = TRACE_BLOCK * len(context)
    for _ in range(chance.randint(3, 8)):
        tokens += _length(chance, 1500)
        hash_ids = names.of([*context, *[client] * (tokens // TRACE_BLOCK - len(context))], tokens)
        yield (row := Row(at, tokens, _length(chance, 200), hash_ids, client, chance.expovariate(1 / 2)))
        tokens += row.output_tokens


def documents(chance: Random, rate: float, count: int = 40, tokens: int = 32_768, answer: int = 150) -> list[Row]:
    """Short questions about documents that are popular by Zipf's law.

    ``rate``: requests per second. ``answer``: the median length of an answer.
    """
    names = PrefixNames()
    rows = []
    at = 0.0
    for document in chance.choices(range(count), [1 / rank for rank in range(1, count + 1)], k=REQUESTS):
        prompt_tokens = tokens + chance.randint(20, 300)
        hash_ids = names.of([document] * (tokens // TRACE_BLOCK), prompt_tokens)
        rows.append(Row(at, prompt_tokens, _length(chance, answer), hash_ids))
        at += chance.expovariate(rate)
    return rows


def chats(chance: Random, rate: float, requests: int = REQUESTS) -> list[Row]:
    """Chats of one to seven turns, with one system prompt of 1,024 tokens. ``rate``: new chats per second."""
    names = PrefixNames()
    rows: list[Row] = []
    at = 0.0
    while len(rows) < requests:
        client = len(rows)
        tokens = 2 * TRACE_BLOCK
        for _ in range(chance.randint(1, 7)):
            tokens += _length(chance, 100)
            hash_ids = names.of(["system"] * 2 + [client] * (tokens // TRACE_BLOCK - 2), tokens)
            rows.append(Row(at, tokens, _length(chance, 200), hash_ids, client, chance.expovariate(1 / 10)))
            tokens += rows[-1].output_tokens
        at += chance.expovariate(rate)
    return rows


def rollouts(chance: Random, prompts: int, samples: int = 8, interval_s: float = 90.0) -> list[Row]:
    """Bursts of an RL trainer, which sends each of ``prompts`` several times, a request every millisecond."""
    names = PrefixNames()
    rows = []
    for burst in range(REQUESTS // (prompts * samples)):
        at = burst * interval_s
        for _ in range(prompts):
            tokens = TRACE_BLOCK + _length(chance, 2000)
            hash_ids = names.of(["system"], tokens)
            for _ in range(samples):
                rows.append(Row(at, tokens, _length(chance, 600), hash_ids))
                at += 0.001
    return rows


def _length(chance: Random, median: int) -> int:
    return max(2, int(median * min(8.0, chance.lognormvariate(0, 0.7))))
