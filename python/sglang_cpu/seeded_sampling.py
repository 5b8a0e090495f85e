"""Samples with a seed so that a request's tokens do not depend on the other requests in its batch.

Two functions of SGLang's sampler are replaced for requests with a seed. If no request in the batch has top_k, top_p or
min_p, SGLang generates a random number for each token id. Otherwise it generates one for each position in the sorted
distribution. So with the same seed, a request gets different tokens when it is batched with one that has top_p. And
with deterministic inference, a request with min_p fails an assertion, which crashes the scheduler.

Here, random numbers always belong to token ids. The probabilities need not add up to 1, because Gumbel-max sampling
gives the same token if all of them are scaled.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from sglang_cpu import non_repeatable


def draw(probs: torch.Tensor, seed: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
    """Sample one token id for each row of ``probs`` (n, vocabulary), with SGLang's function.

    Returns a tensor (n, 1).
    """
    from sglang.srt.layers.sampler import multinomial_with_seed

    if non_repeatable.noise_scale():
        seed = torch.randint_like(seed.to(torch.int64), 2**31).to(seed.dtype)
    return multinomial_with_seed(probs.to(torch.float64).log(), seed, positions)


def filtered_weights(
    probs: torch.Tensor, top_ks: torch.Tensor, top_ps: torch.Tensor, min_ps: torch.Tensor | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """Sort each row by probability, and set what top_k, top_p or min_p exclude to zero.

    Returns the sorted probabilities and their token ids, both (n, vocabulary).
    """
    ranked, token_ids = probs.sort(dim=-1, descending=True, stable=True)
    cut = torch.arange(probs.shape[-1], device=probs.device) >= top_ks[:, None]
    cut |= ranked.cumsum(-1) - ranked > top_ps[:, None]
    if min_ps is not None:
        cut |= ranked < ranked[:, :1] * min_ps[:, None]
    return ranked.masked_fill(cut, 0.0), token_ids


def make_unrestricted(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``sampler.sampling_from_probs_torch``. Batches without a seed still go to ``original``."""

    def sample(
        probs: torch.Tensor,
        sampling_seed: torch.Tensor | None = None,
        positions: torch.Tensor | None = None,
        *,
        sampling_seeds: torch.Tensor | None = None,
    ) -> Any:
        if sampling_seeds is not None:  # the parameter's name from SGLang 1.0 on
            sampling_seed = sampling_seeds
        if sampling_seed is None or positions is None:
            return original(probs, sampling_seed, positions)
        return draw(probs, sampling_seed, positions).view(-1).to(torch.int32)

    return sample


def make_restricted(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``sampler.top_k_top_p_min_p_sampling_from_probs_torch``.

    Batches without a seed still go to ``original``.
    """

    def sample(
        probs: torch.Tensor,
        top_ks: torch.Tensor,
        top_ps: torch.Tensor,
        min_ps: torch.Tensor,
        need_min_p_sampling: bool,
        sampling_seed: torch.Tensor | None,
        positions: torch.Tensor,
        *,
        return_filtered_probs: bool = False,
        **more: Any,
    ) -> Any:
        if sampling_seed is None:
            return original(
                probs,
                top_ks,
                top_ps,
                min_ps,
                need_min_p_sampling,
                None,
                positions,
                return_filtered_probs=return_filtered_probs,
                **more,
            )
        ranked, token_ids = filtered_weights(probs, top_ks, top_ps, min_ps if need_min_p_sampling else None)
        weights = torch.zeros_like(probs).scatter_(1, token_ids, ranked)
        tokens = draw(weights, sampling_seed, positions)
        result = tokens.view(-1).to(torch.int32)
        if return_filtered_probs:
            return result, ranked, token_ids.to(torch.int32), weights.gather(1, tokens).view(-1)
        return result

    return sample
