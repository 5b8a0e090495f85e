"""Requests with logprobs, because equal tokens do not show that KV or a recurrent state is right."""

from __future__ import annotations

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.token_requests import request, tokens

LOGPROB_TOLERANCE = 1e-4


def scored(length: int, new_tokens: int, seed: int) -> Case:
    return scored_prompt(tokens(length, seed), new_tokens)


def scored_prompt(prompt: list[int], new_tokens: int, **fields: object) -> Case:
    return request(prompt, new_tokens, return_logprob=True, top_logprobs_num=4, **fields)


def largest_difference(expected: list[Answer], answers: list[Answer]) -> float:
    """Between the logprobs of all positions, after the tokens have been found equal."""
    assert [answer.token_ids for answer in answers] == [answer.token_ids for answer in expected]
    one, other = (
        [entry[0] for answer in each for top in answer.choices[0].logprobs["output_top_logprobs"] for entry in top]
        for each in (expected, answers)
    )
    return max(abs(a - b) for a, b in zip(one, other, strict=True))
