"""Measures how much rounding changes logprobs in this deployment, before an audit may act.

A prefill often repeats itself to the last bit, while decode steps round differently, by 0.15 nats in FP8. So sampled
tokens are scored twice: by the decode steps that produce them, on decoded KV, and by a prefill. Neither uses the cache.
"""

from __future__ import annotations

from array import array

from sglang_kevlar.integrity.candidates import Context
from sglang_kevlar.integrity.probe import Ask, InconclusiveError, Probe
from sglang_kevlar.integrity.scores import GROSS_DIFFERENCE, Scores, difference

SAMPLES = 4
DECODE_STEPS = 32


async def measure_rounding(ask: Ask, prompt: array[int]) -> float:
    """The largest difference between decode and prefill. Raises InconclusiveError."""
    largest = 0.0
    for _ in range(SAMPLES):
        # Greedy tokens are so likely that their logprobs hardly vary.
        decoded = await ask(Probe(Context(prompt), 0, DECODE_STEPS, temperature=1.0))
        if not decoded.output:
            raise InconclusiveError("the group does not return the logprobs of output tokens")
        largest = max(largest, decode_difference(decoded, await ask(rescoring(prompt, decoded))))
        if largest > GROSS_DIFFERENCE:
            raise InconclusiveError("decode and prefill differ by more than rounding explains")
    return largest


def rescoring(prompt: array[int], decoded: Scores) -> Probe:
    return Probe(Context(prompt + array("q", (token for token, _ in decoded.output))), 0, decode_steps=1)


def decode_difference(decoded: Scores, rescored: Scores) -> float:
    logprobs = [logprob for _, logprob in decoded.output]
    return difference(Scores(logprobs), Scores(rescored.prompt[-len(logprobs) :]))
