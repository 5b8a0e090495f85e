"""Replaces functions of SGLang that do not work on a CPU, or are slow there, and that no platform method covers.

This happens only in processes that load a model, and only on this platform. The module sets attributes of SGLang's
modules, and raises an error immediately if one is missing. SGLang has a hook registry for such changes, but it applies
them later, and only logs those that fail.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any

import torch

from sglang_cpu import (
    batch_invariance,
    decode_attention,
    expert_parallel,
    host_tier,
    hybrid_models,
    lean_operations,
    loads_no_model,
    mla_attention,
    non_repeatable,
    pacing,
    page_hashes,
    seeded_sampling,
    speculation,
    threads,
    torch_attention,
)

#: These modules use pinned memory even if the platform says that there is none.
_PINNING = ("sglang.srt.lora.layers", "sglang.srt.lora.backend.torch_backend")

_applied = False


def register_cpu_hooks() -> None:
    """Apply all replacements. A second call does nothing.

    Raises:
        RuntimeError: this version of SGLang lacks something that is replaced.
    """
    global _applied
    if _applied:
        return
    hybrid_models.accept_flags(_replace)
    if loads_no_model():
        return
    # For sampling with a seed. SGLang has this hash for a CPU only in sgl_kernel.
    _replace("sglang.srt.layers.sampler", "murmur_hash32", batch_invariance.murmur_hash32)
    for name, make in (
        ("sampling_from_probs_torch", seeded_sampling.make_unrestricted),
        ("top_k_top_p_min_p_sampling_from_probs_torch", seeded_sampling.make_restricted),
    ):
        _replace("sglang.srt.layers.sampler", name, make(_find("sglang.srt.layers.sampler", name)))
    sampler = _find("sglang.srt.layers.sampler", "Sampler")
    sampler.forward = non_repeatable.make_forward(sampler.forward)
    # Replaced in the package, because SGLang imports it from there each time that it needs it.
    _replace("sglang.srt.batch_invariant_ops", "enable_batch_invariant_mode", batch_invariance.enable)
    # SGLang imports this one, too, each time that it needs it.
    experts = "sglang.srt.layers.moe.fused_moe_native"
    _replace(experts, "moe_forward_native", expert_parallel.make_forward(_find(experts, "moe_forward_native")))
    _replace("sglang.srt.distributed.bootstrap", "_bind_threads_if_cpu", _bind_threads)
    # On arm64, SGLang's function calls sgl_kernel, which is missing here.
    _replace("sglang.srt.distributed.bootstrap", "_init_cpu_threads_env", _no_thread_environment)
    backend = _find("sglang.srt.layers.attention.torch_native_backend", "TorchNativeAttnBackend")
    dispatch = _find("sglang.srt.models.deepseek_common.attention_backend_handler", "AttentionBackendRegistry")
    try:
        dispatch.register("torch_native", mla_attention.absorb_always)
        backend._run_sdpa_forward_extend = mla_attention.make_extend(
            torch_attention.make_extend(backend._run_sdpa_forward_extend)
        )
        backend._run_sdpa_forward_decode = mla_attention.make_decode(
            torch_attention.make_decode(decode_attention.make_decode(backend._run_sdpa_forward_decode))
        )
        backend.forward_extend = torch_attention.make_forward(backend.forward_extend)
        backend.forward_decode = torch_attention.make_forward(backend.forward_decode)
        backend.init_forward_metadata = decode_attention.make_init_metadata(backend.init_forward_metadata)
    except AttributeError as error:
        raise RuntimeError(f"sglang's torch_native attention has changed; the CPU platform replaces {error}") from error
    for place, name, method, make in (
        ("sglang.srt.layers.layernorm", "RMSNorm", "forward_native", lean_operations.make_norm),
        ("sglang.srt.layers.rotary_embedding.base", "RotaryEmbedding", "forward_native", lean_operations.make_rotary),
        ("sglang.srt.layers.activation", "SiluAndMul", "forward_native", lambda _: lean_operations.silu_and_mul),
        ("sglang.srt.layers.linear", "ColumnParallelLinear", "forward", lean_operations.make_linear),
        ("sglang.srt.layers.linear", "RowParallelLinear", "forward", lean_operations.make_linear),
    ):
        operation = _find(place, name)
        setattr(operation, method, make(getattr(operation, method)))
    torch.nn.Module.__call__ = lean_operations.make_call(torch.nn.Module.__call__)
    # Otherwise each layer runs its LoRA products even if no request in the batch has an adapter. With a small model,
    # that took a quarter of the time.
    adapters = _find("sglang.srt.lora.backend.torch_backend", "TorchNativeLoRABackend")
    if not hasattr(adapters, "skip_inactive_lora_batches"):
        raise RuntimeError("sglang no longer has skip_inactive_lora_batches, which the CPU platform enables")
    adapters.skip_inactive_lora_batches = True
    _replace("sglang.srt.mem_cache.cpp_utils.native_hash", "_load_native_hash_module", page_hashes.load)
    # For --enable-strict-thinking. In SGLang 0.5 a grammar can mask logits on a CPU, but its backend cannot.
    grammars = "sglang.srt.constrained.xgrammar_backend"
    apply_mask = functools.partial(_find(grammars, "XGrammarGrammar").apply_vocab_mask, None)
    _find(grammars, "XGrammarGrammarBackend").apply_vocab_mask = staticmethod(apply_mask)
    unpinned = _UnpinnedTorch()
    for module in _PINNING:
        _replace(module, "torch", unpinned)
    # Without an accelerator, torch's own method always raises an error.
    torch.Tensor.pin_memory = _same_tensor
    speculation.apply(_replace)
    hybrid_models.apply(_replace)
    host_tier.apply()
    expert_parallel.prepare_attention(_replace)
    _applied = True


def _find(module_name: str, name: str) -> Any:
    try:
        return getattr(importlib.import_module(module_name), name)
    except (ImportError, AttributeError) as error:
        raise RuntimeError(f"sglang has no {module_name}.{name} any more; the CPU platform replaces it") from error


def _replace(module_name: str, name: str, value: object) -> None:
    _find(module_name, name)
    setattr(importlib.import_module(module_name), name, value)


def _bind_threads(*, device: str) -> None:
    """Replaces ``bootstrap._bind_threads_if_cpu``, which each rank calls before it loads its model."""
    from sglang.srt.runtime_context import get_parallel

    pacing.apply()  # not with the other replacements, which SGLang may ask for while it imports the model runner
    parallel = get_parallel()
    threads.bind_rank(
        rank=parallel.pp_rank * parallel.tp_size + parallel.tp_rank, ranks=parallel.tp_size * parallel.pp_size
    )


def _no_thread_environment(**_: Any) -> None:
    return None


def _same_tensor(tensor: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
    return tensor


class _UnpinnedTorch:
    """A proxy for ``torch`` that ignores ``pin_memory``, for modules that request pinned memory."""

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, name)

    @staticmethod
    def tensor(*args: Any, pin_memory: bool = False, **kwargs: Any) -> torch.Tensor:
        return torch.tensor(*args, **kwargs)

    @staticmethod
    def zeros(*args: Any, pin_memory: bool = False, **kwargs: Any) -> torch.Tensor:
        return torch.zeros(*args, **kwargs)
