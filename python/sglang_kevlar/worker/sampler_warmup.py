"""Compiles FlashInfer's sampler while a rank starts, when no hang timeout applies.

SGLang's own warm-up is greedy. The first request with ``top_p``, ``top_k`` or ``min_p`` would otherwise stall its whole
worker group for about two minutes after a new installation.
"""

from __future__ import annotations

import logging

logger = logging.getLogger(__name__)


def compile_sampler(device: str, sampling_backend: str | None) -> None:
    if device != "cuda" or sampling_backend != "flashinfer":
        return
    try:
        from flashinfer.sampling import get_sampling_module

        get_sampling_module()  # contains all sampling kernels, and draws no random number
    except Exception as error:  # greedy requests work without it, as in SGLang
        logger.warning("FlashInfer's sampler could not be compiled ahead of the first sampled request: %s", error)
