"""Requests and their arrival times: lengths like ShareGPT's, or a recorded trace."""

from __future__ import annotations

import json
import random
from pathlib import Path

from sglang_kevlar.verify.load.retrying_client import RequestSpec
from sglang_kevlar.verify.load.streams import random_prompt

#: Mean input and output tokens of ShareGPT, from the vLLM paper (arXiv 2309.06180, figure 11)
MEAN_PROMPT, MEAN_OUTPUT = 161, 338
#: Of the log-normal distribution. The standard deviation is 1.3 times the mean: the long tail of the same figure.
SIGMA = 1.0
SHORTEST, LONGEST = 4, 1024


def conversation(count: int, chance: random.Random, vocabulary: int) -> list[RequestSpec]:
    """The same seed gives the same requests, so that all systems and rates share one baseline."""
    return [
        RequestSpec(random_prompt(chance, _length(chance, MEAN_PROMPT), vocabulary), _length(chance, MEAN_OUTPUT))
        for _ in range(count)
    ]


def poisson(count: int, rate: float, chance: random.Random) -> list[float]:
    """Arrival times in seconds, with ``rate`` requests per second on average."""
    at, times = 0.0, []
    for _ in range(count):
        at += chance.expovariate(rate)
        times.append(at)
    return times


def read_trace(path: Path, chance: random.Random, vocabulary: int) -> tuple[list[RequestSpec], list[float]]:
    """JSON lines with ``at`` (seconds), ``prompt_tokens`` and ``answer_tokens``. A ValueError names the bad line."""
    specs, times = [], []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        try:
            entry = json.loads(line)
            specs.append(
                RequestSpec(random_prompt(chance, int(entry["prompt_tokens"]), vocabulary), int(entry["answer_tokens"]))
            )
            times.append(float(entry["at"]))
        except (ValueError, KeyError, TypeError) as error:
            raise ValueError(f"{path}, line {number}: {error!r}") from None
    return specs, times


def _length(chance: random.Random, mean: float) -> int:
    # The mean of a log-normal distribution is exp(mu + sigma^2 / 2).
    value = mean * chance.lognormvariate(-(SIGMA**2) / 2, SIGMA)
    return min(LONGEST, max(SHORTEST, round(value)))
