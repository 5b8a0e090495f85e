"""Which models and flags get KV cache replication."""

from __future__ import annotations

import re
from importlib import resources

import pytest

from sglang_kevlar.kv.replication.support import FLAGS, Decision, Setup, decide

PLAIN, HYBRID = ("MHATokenToKVPool",), ("HybridLinearKVPool", "MLATokenToKVPool")
VIT_GRAPHS, HOST_STATES = {"SGLANG_VIT_ENABLE_CUDA_GRAPH": "True"}, {"SGLANG_OPT_MAMBA_HOST_ONLY_CHECKPOINT": "1"}


@pytest.mark.parametrize(
    ("setup", "ran_end_to_end"),
    [
        (Setup(pools=PLAIN, flags={"attention_backend": "fa3", "mamba_radix_cache_strategy": "no_buffer"}), True),
        (Setup(pools=PLAIN, environment=VIT_GRAPHS | HOST_STATES), True),
        (Setup(pools=HYBRID, flags={"speculative_algorithm": "dspark", "kv_cache_dtype": "fp8_e4m3"}), True),
        (Setup(pools=("HybridLinearKVPool", "DSATokenToKVPool"), flags={"attention_backend": "dsa"}), False),
        (Setup(pools=("DeepSeekV4TokenToKVPool",), flags={"attn_dp_size": 8}), False),
    ],
)
def test_a_listed_setup_is_replicated(setup: Setup, ran_end_to_end: bool) -> None:
    assert decide(setup) == Decision(None, ran_end_to_end)


@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        (Setup(pools=("SdsaTokenToKVPool", *PLAIN)), "SdsaTokenToKVPool"),
        (Setup(pools=("SWAKVPool", "MHATokenToKVPoolMXFP8")), "MXFP8"),
        (Setup(pools=("SWAKVPool", *PLAIN), architecture="Step5ForCausalLM"), "index keys in its attention backend"),
        (Setup(pools=PLAIN, is_generation=False), "does not generate"),
        (Setup(pools=PLAIN, is_encoder_decoder=True), "encoder"),
        (Setup(pools=PLAIN, is_multimodal=True, environment=VIT_GRAPHS), "SGLANG_VIT_ENABLE_CUDA_GRAPH"),
        (Setup(pools=PLAIN, environment={"SGLANG_ENABLE_BEAM_TRIE_SELECTION_GRAPH": "1"}), "BEAM_TRIE_SELECTION_GRAPH"),
        (Setup(pools=PLAIN, flags={"disable_radix_cache": True, "enable_mis": True}), "with --enable-mis"),
        (
            Setup(pools=HYBRID, flags={"mamba_radix_cache_strategy": "no_buffer", "disable_overlap_schedule": True}),
            "with --disable-overlap-schedule",
        ),
        (Setup(pools=HYBRID, environment=HOST_STATES), "HOST_ONLY"),
        (Setup(pools=PLAIN, classes={"attention backend": ("TboAttnBackend", "NewBackend")}), "backend NewBackend"),
        (Setup(pools=PLAIN, classes={"allocator": ("ChainAllocator",)}), "allocator ChainAllocator"),
        (Setup(pools=PLAIN, classes={"request table": ("RequestTable",)}), "table RequestTable"),
        (Setup(pools=PLAIN, classes={"radix tree component": ("C128SidecarComponent",)}), "C128SidecarComponent"),
    ],
)
def test_what_is_not_listed_is_refused_with_its_name(setup: Setup, reason: str) -> None:
    assert reason in (decide(setup).refusal or "")


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ({"disable_radix_cache": True}, "radix cache"),
        ({"dcp_size": 8}, "--dcp-size"),
        ({"attn_cp_size": 2}, "--attn-cp-size"),
        ({"enable_unified_memory": True}, "--enable-unified-memory"),
        ({"enable_int8_mamba_checkpoint": True}, "--enable-int8-mamba-checkpoint"),
        ({"mamba_radix_cache_strategy": "no_buffer"}, "--mamba-radix-cache-strategy extra_buffer"),
        ({"hybrid_cache_checkpoint_policy": "prefill"}, "--hybrid-cache-checkpoint-policy prefill"),
        ({"attention_backend": "sparse_mqa"}, "--attention-backend sparse_mqa"),
        ({"kv_cache_dtype": "nvfp4"}, "--kv-cache-dtype nvfp4"),
        ({"decode_attention_backend": "minicpm_flashattn"}, "--decode-attention-backend minicpm_flashattn"),
        ({"speculative_algorithm": "FROZEN_KV_MTP"}, "FROZEN_KV_MTP"),
        ({"speculative_algorithm": "EAGLE", "pp_size": 2}, "--pp-size"),
    ],
)
def test_a_flag_that_rules_out_replication_is_named(flags: dict[str, object], reason: str) -> None:
    assert set(flags) <= set(FLAGS)
    assert reason in (decide(Setup(pools=HYBRID, flags=flags)).refusal or "")


def test_sglang_has_each_flag_that_the_decision_reads() -> None:
    """A flag that was renamed would count as off."""
    table = resources.files("sglang_kevlar.upstream.adapter").joinpath("flags_1_0_2.txt").read_text()
    assert set(FLAGS) <= set(re.findall(r"\w+", table))
