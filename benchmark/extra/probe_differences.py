#!/usr/bin/env python3
"""Measures how much the router's probe of the weights differs between models, and between precisions of one model.

`core.weights_identity.GROSS_DIFFERENCE` lies between the two. Runs on a CPU with plain transformers, and downloads
four models of about 100M parameters. Quantization is simulated by rounding the weights of the linear layers.

    python benchmark/extra/probe_differences.py
"""

from __future__ import annotations

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from sglang_kevlar.integrity.known_answer import PROMPT
from sglang_kevlar.integrity.scores import MIN_LOGPROB

PAIRS = [
    ("HuggingFaceTB/SmolLM2-135M", "HuggingFaceTB/SmolLM2-135M-Instruct"),
    ("openai-community/gpt2", "distilbert/distilgpt2"),
]
#: the type of the activations, the attention kernel, and whether the weights are rounded to FP8
VARIANTS = {
    "float32": (torch.float32, "sdpa", False),
    "float16": (torch.float16, "sdpa", False),
    "bfloat16": (torch.bfloat16, "sdpa", False),
    "bfloat16, eager": (torch.bfloat16, "eager", False),
    "bfloat16, FP8 weights": (torch.bfloat16, "sdpa", True),
}


def round_to_fp8(model: torch.nn.Module) -> None:
    """Round each weight matrix of the layers to e4m3, with one scale for the matrix."""
    for name, weight in model.named_parameters():
        if weight.dim() == 2 and (".layers." in name or ".h." in name):
            scale = weight.float().abs().max() / torch.finfo(torch.float8_e4m3fn).max
            weight.copy_((weight.float() / scale).to(torch.float8_e4m3fn).float() * scale)


@torch.no_grad()
def probe(name: str, dtype: torch.dtype, attention: str, is_fp8: bool) -> torch.Tensor:
    model = AutoModelForCausalLM.from_pretrained(name, dtype=dtype, attn_implementation=attention)
    if is_fp8:
        round_to_fp8(model)
    tokens = AutoTokenizer.from_pretrained(name)(PROMPT, return_tensors="pt").input_ids
    logprobs = model(tokens).logits[0, :-1].float().log_softmax(-1)
    return logprobs.gather(1, tokens[0, 1:, None]).clamp(min=MIN_LOGPROB)


def report(what: str, one: torch.Tensor, other: torch.Tensor) -> None:
    print(f"{(one - other).abs().mean():.3f} nats  {what}", flush=True)


def main() -> None:
    for pair in PAIRS:
        probes = {name: {label: probe(name, *variant) for label, variant in VARIANTS.items()} for name in pair}
        for name, by_variant in probes.items():
            for label in sorted(VARIANTS.keys() - {"bfloat16"}):
                report(f"{name}: bfloat16 against {label}", by_variant["bfloat16"], by_variant[label])
        for label in ("float32", "bfloat16"):
            report(f"{pair[0]} against {pair[1]}, in {label}", *(probes[name][label] for name in pair))


if __name__ == "__main__":
    main()
