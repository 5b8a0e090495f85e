#!/usr/bin/env python3
"""Count how often the proof of a promotion passes a healthy and a wrong copy under noise: see benchmark/README.md.

    python benchmark/extra/proof_noise.py [--quick] [--seeds N] [--formats fp8 fp4]

The model is SmolLM2-135M with an emulated indexer and emulated quantization, and runs without SGLang. Contexts,
questions, tolerances and the verdict's rule are those of the self-check.
"""

from __future__ import annotations

import argparse
import math
import random
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from transformers import AttentionInterface, AutoModelForCausalLM, AutoTokenizer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from sglang_kevlar.demo import MODEL
from sglang_kevlar.kv.replication import proof_scores
from sglang_kevlar.kv.replication.planted_facts import SPAN_MULTIPLE, Fact, prose_with_facts, tails_of
from sglang_kevlar.kv.replication.proof_scores import CONTROL_MULTIPLE, REPEATED_HITS, Scores

TOP_K = 128
FIRST_WORDS = "The night train stopped for forty minutes outside a village that none of us could find on the map."


class Layer(NamedTuple):
    """What a layer keeps for a context: (KV heads, tokens, head size) each. The index keys are a copy of the keys."""

    keys: torch.Tensor
    values: torch.Tensor
    index_keys: torch.Tensor


def to_fp8(x: torch.Tensor) -> torch.Tensor:
    groups = x.unflatten(-1, (-1, 64))
    scale = groups.abs().amax(-1, keepdim=True).clamp_min(1e-8) / 448
    return ((groups / scale).to(torch.float8_e4m3fn).float() * scale).flatten(-2)


def to_fp4(x: torch.Tensor) -> torch.Tensor:
    """E2M1, with a scale for every 16 values."""
    groups = x.unflatten(-1, (-1, 16))
    scale = groups.abs().amax(-1, keepdim=True).clamp_min(1e-8) / 6
    scaled = groups / scale
    step = torch.exp2(scaled.abs().clamp_min(1).log2().floor() - 1)
    return ((scaled / step).round() * step * scale).flatten(-2)


#: for each format: how the inputs of matrix products are rounded, and in which modules
FORMATS: dict[str, tuple[Callable[[torch.Tensor], torch.Tensor], tuple[str, ...]]] = {
    "fp8": (to_fp8, ("self_attn", "mlp")),
    "fp4": (to_fp4, ("mlp",)),
}


class SparseModel:
    """Each token attends to the `TOP_K` tokens that its index keys score highest.

    A GPU's top-k kernel returns them in a random order, so sums round differently in each run. Here that is the only
    source of noise, and the quantization of later layers amplifies it.
    """

    def __init__(self, number_format: str) -> None:
        AttentionInterface.register("sparse", self._attend)
        self._model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, attn_implementation="sparse")
        rounded, places = FORMATS[number_format]
        for name, module in self._model.model.layers.named_modules():
            if isinstance(module, torch.nn.Linear):
                to_format = rounded if name.split(".")[1] in places else lambda x: x
                module.register_forward_pre_hook(lambda _, x, to_format=to_format: to_format(x[0].bfloat16().float()))

    def prefill(self, tokens: Sequence[int]) -> list[Layer]:
        self._run([], [tokens])
        return self._written

    def next_logprobs(self, context: list[Layer], tails: Sequence[Sequence[int]]) -> np.ndarray:
        return self._run(context, tails).log_softmax(-1).numpy()

    def _run(self, context: list[Layer], tails: Sequence[Sequence[int]]) -> torch.Tensor:
        """All tails in one pass. Each sees the context and itself."""
        cached = context[0].keys.shape[1] if context else 0
        owner = torch.tensor([number for number, tail in enumerate(tails) for _ in tail])
        offset = torch.cat([torch.arange(len(tail)) for tail in tails])
        is_hidden = (owner[:, None] != owner) | (offset[:, None] < offset)
        self._mask = torch.nn.functional.pad(torch.where(is_hidden, -math.inf, 0.0), (cached, 0))
        self._context, self._written = context, []
        ids = torch.tensor([[token for tail in tails for token in tail]])
        last = torch.tensor([*map(len, tails)]).cumsum(0) - 1
        return self._model(ids, position_ids=offset[None] + cached, use_cache=False, logits_to_keep=last).logits[0]

    def _attend(
        self, module: Any, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, *_: Any, **__: Any
    ) -> Any:
        layer = Layer(key[0], value[0], key[0])
        self._written.append(layer)
        if self._context:
            layer = Layer(*(torch.cat(both, 1) for both in zip(self._context[module.layer_idx], layer, strict=True)))
        queries = query[0].unflatten(0, (len(layer.keys), -1)) * module.scaling

        def scores_with(keys: torch.Tensor) -> torch.Tensor:
            return (queries @ keys[:, None].mT).add_(self._mask)

        scores = scores_with(layer.keys)
        index_scores = scores if torch.equal(layer.keys, layer.index_keys) else scores_with(layer.index_keys)
        ranking = index_scores.softmax(-1).sum((0, 1)) + self._mask
        selected = torch.full_like(ranking, -math.inf).scatter_(1, ranking.topk(TOP_K, sorted=False).indices, 0.0)
        weights = scores.add_(selected).softmax(-1)
        scale = torch.empty(*weights.shape[:-1], 1).uniform_(0.5, 1)
        weights = weights.mul_(scale).bfloat16().float().div_(scale)
        return (weights @ layer.values[:, None]).flatten(0, 1).transpose(0, 1)[None], None


def wrong_copies(context: list[Layer], other: list[Layer]) -> dict[str, list[Layer]]:
    """What a promotion may leave in the pool: the slots' earlier content, or index keys in another basis."""
    rotation = torch.linalg.qr(torch.randn(2 * context[0].keys.shape[-1:])).Q
    both = [*zip(context, other, strict=True)]
    stale_index = [own._replace(index_keys=stale.index_keys) for own, stale in both]
    return {
        "stale KV": [stale._replace(index_keys=own.index_keys) for own, stale in both],
        "stale index keys": stale_index,
        "rotated index keys": [own._replace(index_keys=own.index_keys @ rotation) for own in context],
        "stale index keys in every fourth layer": [
            stale_index[number] if number % 4 == 3 else own for number, own in enumerate(context)
        ],
    }


def verdicts(model: SparseModel, tokenizer: Any, seed: int) -> dict[str, str]:
    """The verdict for a healthy copy and for each wrong one."""
    torch.manual_seed(seed)
    chance, firsts = random.Random(seed), sorted(set(tokenizer.encode(FIRST_WORDS)))

    def new_context() -> tuple[Sequence[int], list[Fact]]:
        return prose_with_facts(tokenizer.encode, SPAN_MULTIPLE * TOP_K, chance)

    def hit(layers: list[Layer]) -> Scores:
        logprobs = model.next_logprobs(layers, tails_of(facts, firsts))
        answers = logprobs[range(1, len(facts) + 1), [fact.answer for fact in facts]]
        return Scores(logprobs[:, sorted(set(tokens))], answers)

    tokens, facts = new_context()
    context = model.prefill(tokens)
    ordinary, repeated = hit(context), [hit(model.prefill(tokens)) for _ in range(REPEATED_HITS)]
    copies = {"healthy": context} | wrong_copies(context, model.prefill(new_context()[0]))
    hits = {name: hit(layers) for name, layers in copies.items()}
    tolerance = proof_scores.tolerance_of(ordinary, repeated, is_float32=False)
    times = {name: tolerance.multiple(ordinary, scores) for name, scores in hits.items()}
    print(f"seed {seed}: multiples of the tolerance: {times}", file=sys.stderr, flush=True)
    is_conclusive = min(times["stale KV"], times["stale index keys"]) > CONTROL_MULTIPLE
    unrefuted = "passed" if is_conclusive else "inconclusive"
    return {name: "wrong result" if multiple > 1 else unrefuted for name, multiple in times.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--formats", nargs="+", choices=list(FORMATS), default=list(FORMATS))
    args = parse_with_quick(parser, seeds=1, formats=["fp8"])
    torch.set_grad_enabled(False)
    tokenizer, rows = AutoTokenizer.from_pretrained(MODEL), []
    outcomes = ("passed", "inconclusive", "wrong result")
    for number_format in args.formats:
        model = SparseModel(number_format)
        found = [verdicts(model, tokenizer, args.first_seed + seed) for seed in range(args.seeds)]
        for copy in found[0]:
            counts = Counter(each[copy] for each in found)
            rows.append([number_format, copy, *(counts[outcome] for outcome in outcomes)])
    print(report.markdown(["format", "copy", *outcomes], rows))


if __name__ == "__main__":
    main()
