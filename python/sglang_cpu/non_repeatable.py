"""An opt-in mode in which outputs do not repeat, to test code that has to work on GPUs.

A GPU's rounding depends on the other requests of a batch, and speculative decoding obeys no seed. So with `VARIABLE`
set, the logits get noise that depends on the batch, and `seeded_sampling` ignores seeds.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import Any

import torch

#: the standard deviation of the noise; unset or 0 turns the mode off
VARIABLE = "SGLANG_CPU_LOGIT_NOISE"


def noise_scale() -> float:
    text = os.environ.get(VARIABLE) or "0"
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{VARIABLE} must be a number, such as 0.1, and is {text!r}") from None


def add_noise(logits: torch.Tensor, positions: torch.Tensor, scale: float) -> None:
    """The noise follows from the positions of all requests, so all ranks of a model add the same."""
    generator = torch.Generator().manual_seed(hash(tuple(positions.tolist())) % 2**63)
    logits += (torch.randn(logits.shape, generator=generator) * scale).to(logits.dtype)


def make_forward(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``Sampler.forward``."""

    @functools.wraps(original)
    def forward(self: Any, logits_output: Any, *arguments: Any, **named: Any) -> Any:
        if scale := noise_scale():
            positions = named["positions"] if "positions" in named else arguments[4]
            add_noise(logits_output.next_token_logits, positions, scale)
        return original(self, logits_output, *arguments, **named)

    return forward
