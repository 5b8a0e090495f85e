"""Config fields that the tiny model of each architecture needs, in addition to the common fields."""

from __future__ import annotations

from typing import Any

Fields = dict[str, Any]

#: smaller than the longest prompts
WINDOW = 64
_TIED: Fields = {"tie_word_embeddings": True}
_WINDOWS: Fields = {"sliding_window": WINDOW, "layer_types": ["sliding_attention", "full_attention"]}
_EXPERTS: Fields = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
_LOCAL_EXPERTS: Fields = {"num_local_experts": 4, "num_experts_per_tok": 2}
#: fields of DeepSeek V3, and of the models that adopted its experts
_ROUTED_EXPERTS: Fields = {
    "n_routed_experts": 4,
    "n_shared_experts": 1,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 64,
    "first_k_dense_replace": 1,
    "moe_layer_freq": 1,
    "n_group": 1,
    "topk_group": 1,
    "topk_method": "noaux_tc",
    "scoring_func": "sigmoid",
    "norm_topk_prob": True,
    "routed_scaling_factor": 1.0,
}
#: On a CPU, SGLang supports MLA only with this RoPE scaling.
_MLA: Fields = {
    "q_lora_rank": 64,
    "kv_lora_rank": 64,
    "qk_nope_head_dim": 32,
    "qk_rope_head_dim": 16,
    "v_head_dim": 32,
    "head_dim": 16,
    "num_key_value_heads": 4,
    "rope_parameters": {
        "rope_type": "yarn",
        "rope_theta": 10000.0,
        "factor": 8.0,
        "original_max_position_embeddings": 4096,
        "mscale": 1.0,
        "mscale_all_dim": 1.0,
        "beta_fast": 32,
        "beta_slow": 1,
    },
}

#: keyed by the `model_type` of transformers
KNOWN: dict[str, Fields] = {
    "apertus": {"hidden_act": "xielu"},
    "arcee": {"hidden_act": "relu2"},
    "cohere": _TIED,
    "deepseek_v3": _MLA | _ROUTED_EXPERTS,
    "ernie4_5": {},
    "ernie4_5_moe": {
        "moe_num_experts": 4,
        "moe_k": 2,
        "moe_intermediate_size": 64,
        "moe_num_shared_experts": 1,
        "moe_layer_start_index": 1,
        "moe_layer_end_index": 1,
        "moe_layer_interval": 1,
    },
    "gemma": _TIED,
    "gemma2": _TIED | _WINDOWS | {"query_pre_attn_scalar": 32, "hidden_act": "gelu_pytorch_tanh"},
    "gemma3_text": _TIED | _WINDOWS | {"query_pre_attn_scalar": 32},
    "glm4": {"partial_rotary_factor": 0.5},
    "glm4_moe": _ROUTED_EXPERTS | {"partial_rotary_factor": 0.5, "use_qk_norm": True},
    "glm4_moe_lite": _MLA | _ROUTED_EXPERTS,
    "granite": {
        "embedding_multiplier": 1.5,
        "attention_multiplier": 0.18,
        "residual_multiplier": 0.9,
        "logits_scaling": 1.1,
    },
    "granitemoe": _LOCAL_EXPERTS,
    "granitemoeshared": _LOCAL_EXPERTS | {"shared_intermediate_size": 64},
    "hy_v3": _EXPERTS
    | {
        "num_shared_experts": 1,
        "first_k_dense_replace": 1,
        "route_norm": True,
        "router_scaling_factor": 1.0,
        "qk_norm": True,
    },
    "laguna": _WINDOWS
    | _EXPERTS
    | {
        "shared_expert_intermediate_size": 64,
        "mlp_layer_types": ["dense", "sparse"],
        "num_attention_heads_per_layer": [4, 4],
    },
    "lfm2": {"layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": False},
    "lfm2_moe": _EXPERTS | {"layer_types": ["conv", "full_attention"], "num_dense_layers": 1},
    "ministral3": {"sliding_window": None},
    "mistral": {"sliding_window": None},
    "olmo2": {},
    "olmoe": {"num_experts": 4, "num_experts_per_tok": 2, "num_key_value_heads": 4},
    "phi3": {"sliding_window": None},
    "phimoe": {"architectures": ["PhiMoEForCausalLM"], "num_local_experts": 4, "sliding_window": None},
    "qwen2": {},
    "qwen2_moe": _EXPERTS | {"shared_expert_intermediate_size": 64, "decoder_sparse_step": 1},
    "qwen3": {},
    "qwen3_5_moe_text": _EXPERTS
    | {
        "shared_expert_intermediate_size": 64,
        "layer_types": ["linear_attention", "full_attention"],
        "full_attention_interval": 2,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
        "linear_key_head_dim": 32,
        "linear_value_head_dim": 32,
    },
    "seed_oss": {},
    "smollm3": {"no_rope_layers": [1, 0], "use_sliding_window": False},
    "solar_open": _ROUTED_EXPERTS,
    "stablelm": {"partial_rotary_factor": 0.5},
    "starcoder2": {"sliding_window": None},
}

#: keyed by SGLang's model class. transformers has no class for these models, or loads it as remote code.
REMOTE: dict[str, Fields] = {
    "BailingMoeV2ForCausalLM": _EXPERTS
    | {
        "model_type": "bailing_moe",
        "num_shared_experts": 1,
        "first_k_dense_replace": 1,
        "norm_topk_prob": True,
        "routed_scaling_factor": 1.0,
        "score_function": "sigmoid",
        "n_group": 1,
        "topk_group": 1,
        "moe_router_enable_expert_bias": True,
        "use_qk_norm": True,
        "use_bias": False,
        "use_qkv_bias": False,
        "partial_rotary_factor": 0.5,
        "embedding_dropout": 0.0,
        "num_nextn_predict_layers": 0,
        "rope_parameters": {"rope_type": "default", "rope_theta": 10000.0},
    },
    "ChatGLMModel": {
        "model_type": "chatglm",
        "num_layers": 2,
        "padded_vocab_size": 2048,
        "ffn_hidden_size": 256,
        "kv_channels": 32,
        "seq_length": 4096,
        "multi_query_attention": True,
        "multi_query_group_num": 2,
        "add_qkv_bias": True,
        "add_bias_linear": False,
        "rmsnorm": True,
        "layernorm_epsilon": 1e-6,
        "post_layer_norm": True,
        "apply_residual_connection_post_layernorm": False,
        "fp32_residual_connection": False,
        "hidden_dropout": 0.0,
    },
    "ExaoneForCausalLM": {
        "model_type": "exaone",
        "activation_function": "silu",
        "layer_norm_epsilon": 1e-6,
        "num_layers": 2,
    },
    "InternLM2ForCausalLM": {"model_type": "internlm2", "bias": False},
    "MiMoForCausalLM": {"model_type": "mimo", "attention_bias": True, "num_nextn_predict_layers": 0},
    "MiniCPMForCausalLM": {"model_type": "minicpm", "scale_emb": 1.0, "scale_depth": 1.4, "dim_model_base": 128},
    "MiMoV2FlashForCausalLM": _ROUTED_EXPERTS
    | {
        "model_type": "mimo_v2",
        "n_shared_experts": None,
        "sliding_window": WINDOW,
        "sliding_window_size": WINDOW,
        "hybrid_layer_pattern": [1, 0],
        "moe_layer_freq": [0, 1],
        "v_head_dim": 32,
        "swa_num_attention_heads": 4,
        "swa_num_key_value_heads": 2,
        "swa_head_dim": 32,
        "swa_v_head_dim": 32,
        "swa_rope_theta": 10000.0,
        "add_swa_attention_sink_bias": True,
        "add_full_attention_sink_bias": False,
        "layernorm_epsilon": 1e-6,
        "attention_bias": False,
        "partial_rotary_factor": 1.0,
    },
    "NanbeigeForCausalLM": {"model_type": "nanbeige", "num_loops": 2},
    "Step3p5ForCausalLM": {
        "model_type": "step3p5",
        "num_attention_groups": 2,
        "layer_types": ["full_attention", "sliding_attention"],
        "sliding_window": WINDOW,
        "attention_other_setting": {"num_attention_heads": 4, "num_attention_groups": 2, "head_dim": 32},
        "use_head_wise_attn_gate": True,
        "rope_theta": [10000.0, 10000.0],
        "rope_scaling": None,
        "yarn_only_types": [],
        "partial_rotary_factors": [0.5, 1.0],
        "moe_layers_enum": "1",
        "moe_num_experts": 4,
        "moe_top_k": 2,
        "moe_intermediate_size": 64,
        "share_expert_dim": 64,
        "moe_router_activation": "sigmoid",
        "moe_router_scaling_factor": 1.0,
        "use_moe_router_bias": True,
        "need_fp32_gate": True,
        "norm_expert_weight": True,
        "swiglu_limits": [0, 0],
        "swiglu_limits_shared": [0, 0],
        "scale_emb": 1.0,
    },
}
