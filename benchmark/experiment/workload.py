"""Requests and their arrival times: shared prefixes, lengths like ShareGPT's, or a recorded trace."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from pathlib import Path

from load import random_prompt
from retrying_client import RequestSpec

#: Mean input and output tokens of ShareGPT, from the vLLM paper (arXiv 2309.06180, figure 11)
MEAN_PROMPT, MEAN_OUTPUT = 161, 338
#: Of the log-normal distribution. The standard deviation is 1.3 times the mean: the long tail of the same figure.
SIGMA = 1.0
SHORTEST, LONGEST = 4, 1024
#: Every model has ordinary text tokens below this id, so prompts need neither its tokenizer nor its config.
SMALLEST_VOCABULARY = 2000
WARM_UP_OUTPUT_TOKENS = 8


@dataclass(frozen=True)
class Workload:
    specs: list[RequestSpec]
    #: For each of ``specs``, the seconds since the load began; ascending.
    arrivals: list[float]
    #: One request per shared prefix. They fill the prefix cache before the measurement.
    warm_up: list[RequestSpec]


def shared_prefix_workload(
    chance: random.Random,
    *,
    requests: int,
    duration_s: float,
    prefixes: int,
    prefix_len: int,
    input_len: int,
    output_len: int,
    output_spread: int = 0,
) -> Workload:
    """Each prompt is one of the shared prefixes, followed by ``input_len`` tokens of its own.

    Output lengths are uniformly distributed within ``output_spread`` tokens of ``output_len``.
    """
    shared = [random_prompt(chance, prefix_len, SMALLEST_VOCABULARY) for _ in range(prefixes)]

    def spec(prefix: list[int], new_tokens: int) -> RequestSpec:
        return RequestSpec(prefix + random_prompt(chance, input_len, SMALLEST_VOCABULARY), new_tokens)

    def new_tokens() -> int:
        return output_len + (chance.randint(-output_spread, output_spread) if output_spread else 0)

    return Workload(
        specs=[spec(chance.choice(shared), new_tokens()) for _ in range(requests)],
        # Given their number, the arrivals of a Poisson process are uniformly distributed.
        arrivals=sorted(chance.uniform(0, duration_s) for _ in range(requests)),
        warm_up=[spec(prefix, min(output_len, WARM_UP_OUTPUT_TOKENS)) for prefix in shared],
    )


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
