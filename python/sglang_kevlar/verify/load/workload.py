"""Random requests with shared prefixes, and their arrival times."""

from __future__ import annotations

import random
from dataclasses import dataclass

from sglang_kevlar.verify.load.retrying_client import RequestSpec
from sglang_kevlar.verify.load.streams import random_prompt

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
