"""Stand-ins for the ``config.json`` of the models in `sglang_kevlar.recommended`, which tests cannot download.

Each has the real model's architecture and the fields by which SGLang chooses its KV pool and attention backend. Other
fields keep the defaults of SGLang's config class, or have values that merely pass SGLang's checks.

Sources: the architectures, and which fields they have, are from SGLang's ``srt/configs`` and ``srt/models``; the number
and kinds of layers are from its cookbook. The fields of DeepSeek V4 and V4.1, GLM-5.3 Flash and Qwen3.8 Flash Next are
also from copies of their ``config.json`` in other projects' tests. The order of the layers is a guess elsewhere.
"""

from __future__ import annotations

from typing import Any

import msgspec

from sglang_kevlar import recommended
from sglang_kevlar.upstream.adapter import is_1_0_1

_FP8 = {"quantization_config": {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}}
_MLA = {"kv_lora_rank": 512, "q_lora_rank": 1536, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128}
_INDEXER = {"index_topk": 2048, "index_head_dim": 128, "index_n_heads": 64}
_LONG = {"max_position_embeddings": 1 << 20}


def _config(architecture: str, model_type: str, **fields: Any) -> dict[str, Any]:
    return {"architectures": [architecture], "model_type": model_type, "dtype": "bfloat16", **_LONG, **fields}


def _every_fourth_is_full(layers: int, others: str) -> dict[str, Any]:
    kinds = ["full_attention" if layer % 4 == 3 else others for layer in range(layers)]
    return {"num_hidden_layers": layers, "layer_types": kinds, **_LONG}


def _kimi(architecture: str, model_type: str, is_sparse: bool) -> dict[str, Any]:
    full = [*range(4, 93, 4), 93]
    layers = {"full_attn_layers": full, "kda_layers": [layer for layer in range(1, 94) if layer not in full]}
    linear = {**layers, "num_heads": 96, "head_dim": 128, "short_conv_kernel_size": 4}
    text = _config("KimiLinearForCausalLM", "kimi_linear", num_hidden_layers=93, linear_attn_config=linear, **_MLA)
    text |= {"num_attention_heads": 96, "num_experts": 896, "num_experts_per_token": 16}
    if is_sparse:
        text["dsa_config"] = {"dsa_layers": full, "index_num_heads": 32, "index_topk": 2048, "index_head_dim": 128}
    return _config(architecture, model_type, text_config=text)


def _deepseek_v4(architecture: str, model_type: str, ratios: list[int], **fields: Any) -> dict[str, Any]:
    attention = {"head_dim": 512, "num_key_value_heads": 1, "qk_rope_head_dim": 64, "sliding_window": 128, **_INDEXER}
    layers = {"num_hidden_layers": len(ratios), "compress_ratios": ratios}
    return _config(architecture, model_type, **attention, **layers, **_FP8 | fields)


def _ling(architecture: str, layers: int) -> dict[str, Any]:
    linear = {"layer_group_size": 6, "short_conv_kernel_size": 4, "num_nextn_predict_layers": 1}
    return _config(architecture, "bailing_hybrid", num_hidden_layers=layers, num_key_value_heads=16, **linear)


_QWEN_27B = _config(
    "Qwen3_5ForConditionalGeneration",
    "qwen3_5",
    text_config={"num_key_value_heads": 4, "full_attention_interval": 4}
    | _every_fourth_is_full(64, "linear_attention"),
)
_QSA = {"n_heads": 4, "kv_heads": 1, "head_dim": 128, "budget": 2048, "compress_ratio": 4}
_MINIMAX_NVFP4 = {"quant_method": "mxfp8", "moe_quant_algo": "NVFP4", "moe_quant_format": "nvfp4-pack-quantized"}
_MINIMAX_SPARSE = {"use_sparse_attention": True, "sparse_index_dim": 128, "sparse_attention_freq": [1] * 60}
_MINIMAX_SPARSE["sparse_disable_index_value"] = [1] * 60
_ERNIE = {
    **dict.fromkeys(("latent_moe_use_norm", "moe_split_feature_routing", "routed_scaling_factor_learnable"), True),
    **{f"hybrid_mla_{name}": value for name, value in (_MLA | {"num_attention_heads": 64}).items()},
    **{"hidden_act": "situ", "activation_situ_beta": 4.0, "activation_situ_linear_beta": 25.0, "multimax": "lm_head"},
    **{"hc_eps": 1e-6, "hc_mult": 4, "hc_sinkhorn_iters": 20, "moe_latent_size": 2048, "o_lora_rank": 1024},
    "quantization_config": _FP8["quantization_config"] | {"expert_dtype": "mxfp4"},
    **{"n_group": 1, "topk_group": 1, "hidden_size": 4096, "num_attention_heads": 64, "vocab_size": 131072},
}

CONFIGS = {
    "Kimi-K3.1-Pro": _kimi("KimiK31ForConditionalGeneration", "kimi_k31", is_sparse=True),
    "Kimi-K3": _kimi("KimiK3ForConditionalGeneration", "kimi_k3", is_sparse=False),
    "DeepSeek-V4.1-Flash-1017": _deepseek_v4(
        "DeepseekV41ForCausalLM",
        "deepseek_v41",
        [0] * 2 + [2] * 18 + [1] * 20,
        kv_source_layer_ids=[2, 8, 14, 20],
        engram_layer_ids=[1, 14],
    ),
    "DeepSeek-V4-Pro-0813": _deepseek_v4("DeepseekV4ForCausalLM", "deepseek_v4", [128] + [128, 4] * 30),
    "GLM-5.3": _config("GlmMoeDsaForCausalLM", "glm_moe_dsa", num_hidden_layers=78, **_INDEXER, **_FP8),
    "GLM-5.3-Flash": _config(
        "Glm5NextForConditionalGeneration",
        "glm5_next",
        text_config={"index_kpool": 4, "index_kpool_compress": True, **_INDEXER, **_FP8},
    ),
    "Qwen3.8-Flash-Next": _config(
        "Qwen4ExpForConditionalGeneration",
        "qwen4_exp",
        text_config={f"indexer_{name}": value for name, value in _QSA.items()}
        | {"ple_layer_ids": [2], "num_key_value_heads": 2, "full_attention_interval": 4}
        | {"partial_rotary_factor": 0.25, "eos_token_id": 2}
        | _every_fourth_is_full(48, "linear_attention"),
    ),
    "Qwen3.8-27B": _QWEN_27B,
    "MiniMax-M3.1-Flash": _config(
        "MiniMaxM3SparseForConditionalGeneration",
        "minimax_m3_vl",
        text_config={"num_hidden_layers": 60, "num_key_value_heads": 4, "sparse_attention_config": _MINIMAX_SPARSE}
        | {"num_attention_heads": 64, "hidden_size": 6144, "head_dim": 128, "vocab_size": 200064, **_LONG},
        quantization_config=_MINIMAX_NVFP4,
    ),
    "Muse-Spark-Open": _config(
        "MuseSparkForConditionalGeneration",
        "muse_spark",
        text_config=_every_fourth_is_full(62, "sliding_attention"),
        quantization_config={"quant_method": "modelopt", "quant_algo": "NVFP4"},
    ),
    "Hy4": _config(
        "HYV4FlashForConditionalGeneration",
        "hy_v4_flash",
        text_config={"rope_parameters": {"mrope_section": [12, 10, 10], "mrope_interleaved": True}, **_FP8},
        vision_config={},
    ),
    "Nemotron-3.5-Super-VL": _config(
        "NemotronH_Omni_Reasoning_V3",
        "nemotron_h_omni",
        llm_config=_config("NemotronHForCausalLM", "nemotron_h", hybrid_override_pattern="MEMEMEM*EME" * 8, n_groups=8),
        vision_config={"video_temporal_patch_size": 2},
    ),
    "ERNIE-5.5-Flash-Preview": _deepseek_v4(
        "Ernie5_5_MoeForCausalLM", "ernie5_5_moe", [128, 128, 128, -2] * 10, **_ERNIE
    ),
    "Step-5-Preview": _config(
        "Step5ForConditionalGeneration", "step5_vl", text_config=_every_fourth_is_full(92, "sliding_attention")
    ),
    "Ling-3.1-flash": _ling("BailingMoeV3ForCausalLM", 72),
    "Ling-3.2-air": _config(
        "BailingMoeV3VLForConditionalGeneration", "bailing_moe_v3_vl", text_config=_ling("BailingMoeV3ForCausalLM", 42)
    ),
    "GigaChat4": _config(
        "GigaChat4ForCausalLM", "gigachat4", **_every_fourth_is_full(60, "linear_attention"), **_INDEXER, **_FP8
    ),
    "DaisyRose-27B": _QWEN_27B,
    "K2-Horizon-375B": _config(
        "K2HorizonForCausalLM",
        "k2_horizon",
        num_hidden_layers=60,
        num_key_value_heads=8,
        num_attention_heads=64,
        hidden_size=8192,
        vocab_size=131072,
    ),
    "Granite-4.2-30b": _config("GraniteForCausalLM", "granite", num_hidden_layers=64, num_key_value_heads=8),
    "Flint-40B": _config("FlintForCausalLM", "flint", **_every_fourth_is_full(49, "sliding_attention")),
}

#: Estimates, from the cookbook's sizes of the checkpoints, or from their parameters and precision.
WEIGHTS_GB = {
    "Kimi-K3.1-Pro": 1560,
    "Kimi-K3": 1560,
    "DeepSeek-V4.1-Flash-1017": 510,
    "DeepSeek-V4-Pro-0813": 865,
    "GLM-5.3": 755,
    "GLM-5.3-Flash": 330,
    "Qwen3.8-Flash-Next": 360,
    "Qwen3.8-27B": 56,
    "MiniMax-M3.1-Flash": 260,
    "Muse-Spark-Open": 470,
    "Hy4": 774,
    "Nemotron-3.5-Super-VL": 245,
    "ERNIE-5.5-Flash-Preview": 165,
    "Step-5-Preview": 0,  # unknown; SGLang refuses both commands, one only because the stand-in has no MTP layers
    "Ling-3.1-flash": 574,
    "Ling-3.2-air": 129,
    "GigaChat4": 715,
    "DaisyRose-27B": 56,
    "K2-Horizon-375B": 750,
    "Granite-4.2-30b": 60,
    "Flint-40B": 80,
}


def draft_config(model: str) -> dict[str, Any]:
    """Of the DFLASH or DSPARK draft model. Kimi K3.1's command needs one with MLA and sliding windows."""
    config = _config("Qwen3ForCausalLM", "qwen3", num_hidden_layers=5)
    if model == "Kimi-K3.1-Pro":
        config |= {"layer_types": ["sliding_attention"] * 5, "use_sliding_window": True, "sliding_window": 4096}
        config |= {"architectures": ["DFlashDraftModel"], "dflash_config": {"attention_mode": "mla"}, **_MLA}
    return config


#: How SGLang 1.0.1 differs from the stored commands, which are those of the default release. By model and mode.
_IN_1_0_1: dict[tuple[str, str], dict[str, Any]] = {
    ("MiniMax-M3.1-Flash", "low-latency"): {
        "hardware": "B200",
        "server_args": {"speculative_algorithm": "DSPARK", "enable_nvidia_megakernel": True},
        "why_no_kv_reuse": "KV is not reused with --enable-nvidia-megakernel",
    },
    ("Step-5-Preview", "tp4"): {"sglang_refusal": "Step5 does not support speculative decoding yet"},
    ("Step-5-Preview", "dp2"): {"sglang_refusal": "Step5 does not support speculative decoding yet"},
}


def commands() -> list[recommended.Command]:
    """The stored commands, as the installed release of SGLang 1.0 has them."""
    changes = _IN_1_0_1 if is_1_0_1() else {}
    return [msgspec.structs.replace(one, **changes.get((one.model, one.mode), {})) for one in recommended.commands()]
