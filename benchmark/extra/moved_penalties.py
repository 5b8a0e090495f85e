#!/usr/bin/env python3
"""Measure how far sampling with penalties deviates after a request migrates between unmodified SGLang servers.

    python benchmark/extra/moved_penalties.py [--quick]

A small real model samples a response with the penalty. For each token after the migration, this compares the correct
token distribution with the one on the new server, by total variation distance: 0 is identical, 1 is disjoint.
"no compensation" is what an unmodified server does if it gets only the prompt and the generated tokens.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from options import parse_with_quick
from sglang_kevlar.router.shared import penalties

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPTS = ("Write a long story about a sailor who finds an island.", "Explain how a computer works, in detail.")
TEMPERATURE = 0.7
#: The length of a response, and the positions at which it migrates.
LENGTH, MOVES = 300, (50, 150)
QUICK_LENGTH, QUICK_MOVES = 6, (3,)


def chances(logits: torch.Tensor, given: Mapping[str, Any], own: Sequence[int]) -> torch.Tensor:
    """The token probabilities, as SGLang computes them. ``given``: sampling parameters. ``own``: this server's
    output."""
    logits = logits.clone()
    if own:
        seen = torch.tensor(sorted(set(own)))
        values = logits[seen] - given.get("presence_penalty", 0.0)
        by = given.get("repetition_penalty", 1.0)
        logits[seen] = torch.where(values < 0, values * by, values / by)
    for token, bias in (given.get("logit_bias") or {}).items():
        logits[int(token)] += bias
    return torch.softmax(logits / TEMPERATURE, -1)


def write(
    model: Any, prompt: torch.Tensor, given: Mapping[str, Any], length: int
) -> tuple[list[int], list[torch.Tensor]]:
    tokens: list[int] = []
    logits: list[torch.Tensor] = []
    past, new = None, prompt
    with torch.no_grad():
        for _ in range(length):
            output = model(new, past_key_values=past, use_cache=True)
            past = output.past_key_values
            logits.append(output.logits[0, -1].float())
            tokens.append(int(torch.multinomial(chances(logits[-1], given, tokens), 1)))
            new = torch.tensor([[tokens[-1]]])
    return tokens, logits


def distance(
    tokens: list[int], logits: list[torch.Tensor], given: Mapping[str, Any], moved_at: int, helped: bool, caches: bool
) -> float:
    total, begin, length = 0.0, moved_at, len(tokens)
    while begin < length:
        sent, renewed = dict(given), None
        if helped:
            counts = penalties.counted([], tokens[:begin], late=False)
            renewed = penalties.near(sent, counts, caches)
        end = min(length, begin + (renewed or length))
        for at in range(begin, end):
            right = chances(logits[at], given, tokens[:at])
            total += float((right - chances(logits[at], sent, tokens[begin:at])).abs().sum()) / 2
        begin = end
    return total / (length - moved_at)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=MODEL)
    args = parse_with_quick(parser)
    length, moves = (QUICK_LENGTH, QUICK_MOVES) if args.quick else (LENGTH, MOVES)
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).eval()
    print("| penalty | no compensation | our router | our router, no radix cache |\n| --- | --- | --- | --- |")
    for given in ({"presence_penalty": 1.5}, {"repetition_penalty": 1.1}, {"repetition_penalty": 1.2}):
        found: list[list[float]] = [[], [], []]
        for prompt in PROMPTS:
            message = [{"role": "user", "content": prompt}]
            ids = tokenizer.apply_chat_template(message, add_generation_prompt=True, return_tensors="pt")
            ids = ids if isinstance(ids, torch.Tensor) else ids["input_ids"]
            answer = write(model, ids, given, length)
            for moved_at in moves:
                for each, (helped, caches) in zip(found, ((False, True), (True, True), (True, False)), strict=True):
                    each.append(distance(*answer, given, moved_at, helped, caches))
        name, value = next(iter(given.items()))
        print(
            f"| `{name}` {value} | " + " | ".join(f"{sum(each) / len(each):.3f}" for each in found) + " |", flush=True
        )


if __name__ == "__main__":
    main()
