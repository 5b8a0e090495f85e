"""Decides whether a model's contexts can be replicated, from names and flags alone. Neither SGLang nor torch is needed.

A copy that lacks a part of a context gives wrong text without any error. So a pool, an allocator or an attention
backend is listed here only after its source was read for state that a prefix hit relies on, and all others are refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

PLAIN_POOLS = frozenset({"MHATokenToKVPool", "MLATokenToKVPool"})
#: the pools through which a test resumes a model
END_TO_END_POOLS = PLAIN_POOLS | {"HybridLinearKVPool", "SWAKVPool"}
#: The others have run only with stand-ins for their CUDA kernels, which may keep state that the stand-ins do not.
POOLS = END_TO_END_POOLS | {
    "DSATokenToKVPool",
    "DeepSeekV4TokenToKVPool",
    "Ernie5_5TokenToKVPool",
    "MHATokenToKOnlyPool",
    "MiniMaxM3Nvfp4IndexKPool",
    "MiniMaxM3Nvfp4KVPool",
    "MiniMaxM3Nvfp4MainKVPool",
    "MiniMaxSparseKVPool",
    "QSATokenToKVPool",
}
_STATE_POOLS = frozenset({"HybridLinearKVPool", "QSATokenToKVPool"})
_CHECKPOINT_POOLS = _STATE_POOLS | {"SWAKVPool", "DeepSeekV4TokenToKVPool", "Ernie5_5TokenToKVPool"}

#: values of ``--attention-backend``, and the classes that each of them builds
BACKENDS = {
    "aiter": ("AiterAttnBackend",),
    "cutedsl_mla": ("CuteDslMLABackend", "CuteDslMLAPrefillBackend"),
    "dsa": ("DeepseekSparseAttnBackend",),
    "dsv4": ("DeepseekV4AttnBackend", "DeepseekV4MegaAttnBackend", "DeepseekV4TrtllmAttnBackend"),
    "ernie55": ("Ernie5_5AttnBackend", "Ernie5_5MlaAttnBackend"),
    "fa3": ("FlashAttentionBackend", "MusaFlashAttentionBackend", "SailFlashAttentionBackend"),
    "fa4": ("FlashAttentionBackend",),
    "flashinfer": ("FlashInferAttnBackend", "FlashInferMLAAttnBackend", "BeamSharedContextFlashInferAttnBackend"),
    "flashmla": ("FlashMLABackend", "SailFlashMLABackend"),
    "flex_attention": ("TorchFlexAttnBackend",),
    "hpc_ops": ("HPCOpsAttnBackend",),
    "intel_amx": ("IntelAMXAttnBackend",),
    "intel_xpu": ("XPUAttentionBackend",),
    "qsa": ("QwenSparseAttnBackend",),
    "tokenspeed_mla": ("TokenspeedMLABackend",),
    "torch_native": ("TorchNativeAttnBackend",),
    "triton": ("TritonAttnBackend",),
    "trtllm_mha": ("TRTLLMHAAttnBackend",),
    "trtllm_mla": ("TRTLLMMLABackend",),
    "wave": ("WaveAttnBackend",),
}
#: the backends that a model or another flag adds
_ADDED_BACKENDS = (
    *("HybridAttnBackend", "SailHybridAttnBackend", "TboAttnBackend"),
    *("HybridLinearAttnBackend", "GDNAttnBackend", "KDAAttnBackend", "Mamba2AttnBackend", "LightningAttentionBackend"),
    *("ShortConvHybridAttnBackend", "ShortConvAttnBackend"),
    *("MiniMaxHybridAttnBackend", "MiniMaxBF16SparseAttnBackend", "MiniMaxMSAV1AttnBackend"),
)
#: by what they are, in the words of a refusal
CLASSES = {
    "attention backend": frozenset(_ADDED_BACKENDS).union(*BACKENDS.values()),
    "allocator": frozenset(
        {"TokenToKVPoolAllocator", "PagedTokenToKVPoolAllocator", "TorchPagedAllocator", "SWATokenToKVPoolAllocator"}
    ),
    "request table": frozenset({"ReqToTokenPool", "DecodeReqToTokenPool", "HybridReqToTokenPool"}),
    "radix tree component": frozenset({"FullComponent", "SWAComponent", "MambaComponent"}),
}
#: The architectures that add a backend which is not listed, by the beginning of their names. A rank would find out.
_REFUSED_ARCHITECTURES = {
    "Step5": "keeps index keys in its attention backend, outside the KV pool",
    **dict.fromkeys(("Dots3", "Inkling"), "has an attention backend of its own, which is not supported"),
}

#: values of ``--speculative-algorithm``
ALGORITHMS = frozenset({"EAGLE", "EAGLE3", "NEXTN", "STANDALONE", "NGRAM", "DFLASH", "DSPARK", "DFLY"})
#: Each of these flags puts a context elsewhere than in the slots of one rank's pool, or adds to it.
_REFUSED_SWITCHES = (
    "enable_prefill_cp",
    "enable_kv_cache_sharding",
    "enable_unified_memory",
    "enable_hisparse",
    "enable_encoder_swa_bounded_replay",
    "enable_multi_layer_eagle",
)
#: With these, the radix tree's recurrent states are not plain snapshots in the pool.
_REFUSED_STATE_SWITCHES = ("enable_int8_mamba_checkpoint", "enable_linear_replayssm", "disable_mamba_decode_tracking")
_BACKEND_FLAGS = ("attention_backend", "prefill_attention_backend", "decode_attention_backend")
#: With these, SGLang may switch its radix cache off, or choose another cache.
_CACHE_FLAGS = ("enable_mis", "enable_deterministic_inference", "radix_cache_backend")
#: the fields of ``ServerArgs`` that the decision reads
FLAGS = (
    *_CACHE_FLAGS,
    *_REFUSED_SWITCHES,
    *_REFUSED_STATE_SWITCHES,
    *_BACKEND_FLAGS,
    *("disable_radix_cache", "kv_cache_dtype", "mamba_radix_cache_strategy", "speculative_algorithm"),
    *("pp_size", "attn_dp_size", "attn_cp_size", "dcp_size", "disable_overlap_schedule"),
    *("hybrid_cache_checkpoint_policy", "hybrid_cache_checkpoints_level"),
)


@dataclass(frozen=True, kw_only=True)
class Setup:
    #: the class of the model's KV pool, and then those of the pools within it
    pools: tuple[str, ...]
    #: the resolved values of `FLAGS`; a missing flag is off, or left to SGLang
    flags: Mapping[str, Any] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    architecture: str = ""
    is_generation: bool = True
    is_encoder_decoder: bool = False
    is_multimodal: bool = False
    #: by the keys of `CLASSES`: the classes that SGLang has built. Only a rank knows them.
    classes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


@dataclass(frozen=True)
class Decision:
    #: completes "KV cache replication is off: "; None if replication is possible
    refusal: str | None
    #: see `Description.ran_end_to_end`
    ran_end_to_end: bool


def decide(setup: Setup) -> Decision:
    """A rank may still refuse what only the loaded model shows, such as a model without full attention."""
    checks = (_model_refusals, _flag_refusals, _pool_refusals, _state_refusals, _backend_refusals)
    refusal = next((reason for check in checks for reason in check(setup)), None)
    return Decision(refusal, END_TO_END_POOLS.issuperset(setup.pools))


def _model_refusals(setup: Setup) -> Iterator[str]:
    if not setup.is_generation:
        yield "the model does not generate"
    if setup.is_encoder_decoder:
        yield "an encoder's KV is not keyed by tokens"
    for name, reason in _REFUSED_ARCHITECTURES.items():
        if setup.architecture.startswith(name):
            yield f"{setup.architecture} {reason}"
    for name in ["SGLANG_ENABLE_BEAM_TRIE_SELECTION_GRAPH", *["SGLANG_VIT_ENABLE_CUDA_GRAPH"] * setup.is_multimodal]:
        if _is_set(setup, name):
            yield f"{name} captures CUDA graphs while serving, which a concurrent copy would break"


def _flag_refusals(setup: Setup) -> Iterator[str]:
    flags, algorithm = setup.flags, setup.flags.get("speculative_algorithm")
    if flags.get("disable_radix_cache"):
        causes = "".join(f" with {_spelling(name)}" for name in _CACHE_FLAGS if flags.get(name))
        yield f"it needs the unified radix cache, which SGLang does not use for this model{causes}"
    yield from _switches(setup, _REFUSED_SWITCHES)
    for name in ("dcp_size", "attn_cp_size"):
        if (flags.get(name) or 1) > 1:
            yield f"context parallelism ({_spelling(name)}) is not supported"
    if algorithm and algorithm.upper() not in ALGORITHMS:
        yield f"--speculative-algorithm {algorithm} is not supported"
    if flags.get("pp_size", 1) > 1 and (flags.get("attn_dp_size", 1) > 1 or algorithm):
        yield "--pp-size with DP attention or speculative decoding is not supported"
    # The stages would have checkpoints of different sizes, which the ranks compare block by block.
    if flags.get("pp_size", 1) > 1 and not _CHECKPOINT_POOLS.isdisjoint(setup.pools):
        yield "--pp-size with sliding windows or recurrent states is not supported"


def _pool_refusals(setup: Setup) -> Iterator[str]:
    for pool in setup.pools:
        if pool not in POOLS:
            yield f"KV in a {pool} is not supported"
    dtype = str(setup.flags.get("kv_cache_dtype"))
    if ("fp4" in dtype or "mxfp8" in dtype) and "MiniMaxM3Nvfp4KVPool" not in setup.pools:
        yield f"--kv-cache-dtype {dtype} is not supported"


def _state_refusals(setup: Setup) -> Iterator[str]:
    if _STATE_POOLS.isdisjoint(setup.pools):
        return
    if setup.flags.get("mamba_radix_cache_strategy") == "no_buffer":
        cause = " with --disable-overlap-schedule" if setup.flags.get("disable_overlap_schedule") else ""
        yield f"recurrent states need --mamba-radix-cache-strategy extra_buffer or extra_buffer_lazy{cause}"
    yield from _switches(setup, _REFUSED_STATE_SWITCHES)
    keeps_every_checkpoint = setup.flags.get("hybrid_cache_checkpoints_level") == 3
    if setup.flags.get("hybrid_cache_checkpoint_policy") == "prefill" and not keeps_every_checkpoint:
        yield "--hybrid-cache-checkpoint-policy prefill takes no snapshots of a decoding request's state"
    if _is_set(setup, "SGLANG_OPT_MAMBA_HOST_ONLY_CHECKPOINT"):
        yield "SGLANG_OPT_MAMBA_HOST_ONLY_CHECKPOINT is not supported"


def _backend_refusals(setup: Setup) -> Iterator[str]:
    for flag in _BACKEND_FLAGS:
        if (backend := setup.flags.get(flag)) and backend not in BACKENDS:
            yield f"{_spelling(flag)} {backend} is not supported"
    for kind, names in setup.classes.items():
        yield from (f"the {kind} {name} is not supported" for name in names if name not in CLASSES[kind])


def _switches(setup: Setup, names: tuple[str, ...]) -> Iterator[str]:
    return (f"{_spelling(name)} is not supported" for name in names if setup.flags.get(name))


def _spelling(name: str) -> str:
    return "--" + name.replace("_", "-")


def _is_set(setup: Setup, variable: str) -> bool:
    return setup.environment.get(variable, "").lower() in ("1", "true", "yes", "y")
