"""Tiny models with the architectures that SGLang recommends. Each is only a configuration, loaded with dummy weights.

Widths are as small as SGLang's kernels and pools allow. Each indexer selects at most 256 tokens, so that a short
context exceeds its top-k.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from kevlar_testing.e2e.images import IMAGE

Config = dict[str, Any]

#: the ids of the tokens for images in the tokenizer of the tiny vision models, and the first id after them
_VISION_START, _VISION_END, _IMAGE, _VIDEO, _FIRST_EXTRA = range(2048, 2053)


@dataclass(frozen=True)
class TinyModel:
    config: Config
    #: modules of `kevlar_testing.stand_ins`
    stand_ins: tuple[str, ...] = ()
    #: the attention backend, and the kind of KV that the recommended commands have
    flags: str = ""
    #: what stands for a picture in a prompt; empty if the model is served without pictures
    picture: str = ""
    #: special tokens, with ids from `_FIRST_EXTRA` on
    extra_tokens: tuple[str, ...] = ()
    #: by file name: what to add to the JSON files of the tokenizer and the processor
    settings: Mapping[str, Config] = field(default_factory=dict)

    def write(self, folder: Path, vision_model: Path) -> Path:
        """``vision_model``: a tiny model whose tokenizer this one gets."""
        folder.mkdir()
        shutil.copy(vision_model / "tokenizer_config.json", folder)
        tokenizer = json.loads((vision_model / "tokenizer.json").read_text())
        last = tokenizer["added_tokens"][-1]
        assert last["id"] == _VIDEO
        for number, token in enumerate(self.extra_tokens, _FIRST_EXTRA):
            tokenizer["added_tokens"].append(last | {"id": number, "content": token})
        for name, content in {"config.json": self.config, "tokenizer.json": tokenizer, **self.settings}.items():
            file = folder / name
            file.write_text(json.dumps((json.loads(file.read_text()) if file.exists() else {}) | content))
        template = (vision_model / "chat_template.jinja").read_text()
        (folder / "chat_template.jinja").write_text(template.replace(IMAGE, self.picture or IMAGE))
        return folder


def _config(architecture: str, model_type: str, *parts: Config, **fields: Any) -> Config:
    config = {"architectures": [architecture], "model_type": model_type, "dtype": "bfloat16"}
    for part in (*parts, fields):
        config |= part
    return config


# ---- what several architectures share

_TEXT = dict(
    vocab_size=2112,
    hidden_size=128,
    intermediate_size=256,
    num_hidden_layers=2,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_position_embeddings=8192,
    rms_norm_eps=1e-6,
    rope_theta=10000.0,
    hidden_act="silu",
    tie_word_embeddings=False,
    bos_token_id=0,
    eos_token_id=2,
    pad_token_id=0,
    dtype="bfloat16",
)
_ROUTING = dict(num_experts_per_tok=2, moe_intermediate_size=64)
_ONE_GROUP = dict(n_group=1, topk_group=1, norm_topk_prob=True)
_DEEPSEEK_MOE = dict(
    **_ROUTING,
    **_ONE_GROUP,
    n_routed_experts=4,
    n_shared_experts=1,
    routed_scaling_factor=1.0,
    first_k_dense_replace=1,
    moe_layer_freq=1,
    topk_method="noaux_tc",
    scoring_func="sigmoid",
)
_QWEN_MOE = dict(_ROUTING, num_experts=4, shared_expert_intermediate_size=64)
_MLA = dict(q_lora_rank=64, kv_lora_rank=128, qk_nope_head_dim=64, qk_rope_head_dim=64, v_head_dim=64)
_INDEXER = dict(index_topk=128, index_n_heads=4, index_head_dim=128)
_DSA = _TEXT | _DEEPSEEK_MOE | _MLA | _INDEXER
_HYPER_CONNECTIONS = dict(hc_mult=4, hc_sinkhorn_iters=3, hc_eps=1e-6, swiglu_limit=10.0)
_GATED_DELTA = dict(
    layer_types=["linear_attention", "full_attention"],
    linear_num_key_heads=2,
    linear_num_value_heads=2,
    linear_key_head_dim=32,
    linear_value_head_dim=32,
    linear_conv_kernel_dim=4,
)
_WINDOW = dict(layer_types=["sliding_attention", "full_attention"], sliding_window=128, head_dim=32)
_ROPE = dict(rope_type="default", rope_theta=10000.0)
_VIT = dict(
    depth=1,
    hidden_size=64,
    intermediate_size=128,
    num_heads=2,
    patch_size=16,
    out_hidden_size=128,
    num_position_embeddings=256,
    deepstack_visual_indexes=[],
    spatial_merge_size=2,
    temporal_patch_size=2,
)
_QWEN_VISION = dict(
    vision_config=_VIT,
    image_token_id=_IMAGE,
    video_token_id=_VIDEO,
    vision_start_token_id=_VISION_START,
    vision_end_token_id=_VISION_END,
)
_QWEN_PROCESSOR = {
    "preprocessor_config.json": dict(
        processor_class="Qwen3VLProcessor",
        image_processor_type="Qwen2VLImageProcessor",
        min_pixels=4096,
        max_pixels=1 << 22,
        patch_size=16,
        temporal_patch_size=2,
        merge_size=2,
        image_mean=[0.5] * 3,
        image_std=[0.5] * 3,
    )
}

_TORCH_TOPK = "--dsa-topk-backend torch --speculative-dsa-topk-backend torch"
_FP8_KV = "--kv-cache-dtype fp8_e4m3"
#: Some commands have extra_buffer_lazy, which needs the overlap schedule. On a CPU, SGLang turns that off for drafts.
_STATES = "--mamba-radix-cache-strategy extra_buffer"


def _dsa_flags(kernel: str, kv_dtype: str) -> str:
    kernels = f"--dsa-prefill-backend {kernel} --dsa-decode-backend {kernel}"
    return f"--attention-backend dsa {kernels} {_TORCH_TOPK} --kv-cache-dtype {kv_dtype}"


_DSA_BF16, _DSA_FP8 = _dsa_flags("flashmla_sparse", "bfloat16"), _dsa_flags("flashmla_kv", "fp8_e4m3")

# ---- DSA

GLM = TinyModel(
    _config(
        "GlmMoeDsaForCausalLM",
        "glm_moe_dsa",
        _DSA,
        num_hidden_layers=3,
        indexer_types=["full", "shared", "full"],
        index_topk_pattern="FSF",
        rope_interleave=True,
        indexer_rope_interleave=True,
        num_nextn_predict_layers=1,
    ),
    ("dsa",),
    _DSA_BF16,
)
HY4 = TinyModel(
    _config(
        "HYV4FlashForConditionalGeneration",
        "hy_v4_flash",
        image_start_token_id=_VISION_START,
        image_end_token_id=_VISION_END,
        image_token_id=_IMAGE,
        video_token_id=_VIDEO,
        video_start_token_id=_FIRST_EXTRA,
        video_end_token_id=_FIRST_EXTRA + 1,
        image_newline_token_id=_FIRST_EXTRA + 2,
        vision_config=dict(hidden_size=64, intermediate_size=128, num_attention_heads=2, num_hidden_layers=1),
        text_config=dict(
            _DSA,
            layer_types=["sliding_attention", "deepseek_sparse_attention"],
            sliding_window=64,
            rope_parameters=dict(_ROPE, mrope_section=[12, 10, 10], mrope_interleaved=True),
            compressed_indexer_group_topk=32,
            compressed_indexer_num_attention_heads=4,
            routed_expert_hidden_size=64,
            engram_layer_ids=[2],
            engram_n_embed_per_ngram=32,
            engram_n_head_per_ngram=2,
            engram_pad_id=0,
            engram_layer_head_vocab_sizes={"2": [[101, 103], [107, 109]]},
            dfly_num_hidden_layers=1,
            dfly_mask_token_id=7,
            dfly_target_kv_layers=[1],
            dfly_target_index_layer=1,
        ),
    ),
    ("dsa", "hy4"),
    _DSA_BF16,
    picture=IMAGE,
    extra_tokens=("<|video_start|>", "<|video_end|>", "<|image_newline|>"),
    settings={"preprocessor_config.json": dict(min_pixels=4096)},
)
GIGACHAT = TinyModel(
    _config("GigaChat4ForCausalLM", "gigachat4", _DSA, _GATED_DELTA, full_attention_layers=[1]),
    ("dsa", "hyper_connections", "small_gaps"),
    f"{_DSA_BF16} {_STATES}",
)
_GLM_MEDIA = {
    "image_token_id": "<|image|>",
    "video_token_id": "<|video|>",
    "image_start_token_id": "<|begin_of_image|>",
    "image_end_token_id": "<|end_of_image|>",
    "video_start_token_id": "<|begin_of_video|>",
    "video_end_token_id": "<|end_of_video|>",
}
GLM_FLASH = TinyModel(
    _config(
        "Glm5NextForConditionalGeneration",
        "glm5_next",
        {name: number for number, name in enumerate(_GLM_MEDIA, _FIRST_EXTRA)},
        vision_config=dict(_VIT, swiglu_limit=10.0, patch_size=14, image_size=56, projection_intermediate_size=128),
        text_config=dict(
            _DSA | _HYPER_CONNECTIONS,
            mhc=True,
            qk_rope_head_dim=0,
            layer_types=["linear_attention", "deepseek_sparse_attention"],
            linear_head_dim=32,
            linear_num_heads=2,
            gate_lower_bound=-5.0,
            index_kpool=4,
            index_kpool_compress=True,
            index_kpool_always_select_tail=True,
        ),
    ),
    ("dsa", "kda", "hyper_connections", "glm_flash"),
    f"{_DSA_BF16} {_STATES}",
    picture="<|begin_of_image|><|image|><|end_of_image|>",
    extra_tokens=tuple(_GLM_MEDIA.values()),
    settings={
        "preprocessor_config.json": dict(
            processor_class="Glm5NextProcessor", image_processor_type="Glm5NextImageProcessor"
        )
    },
)

# ---- DeepSeek V4 and its relatives, whose checkpoints include their DSPARK draft

_V4 = dict(
    _TEXT | _DEEPSEEK_MOE | _HYPER_CONNECTIONS | _INDEXER,
    num_key_value_heads=1,
    head_dim=512,
    qk_nope_head_dim=448,
    qk_rope_head_dim=64,
    v_head_dim=512,
    q_lora_rank=64,
    o_lora_rank=64,
    o_groups=2,
    index_topk=64,
    rope_scaling=dict(type="yarn", factor=2.0, original_max_position_embeddings=4096, beta_fast=32, beta_slow=1),
    compress_rope_theta=40000,
    sliding_window=128,
    window_size=128,
    first_k_dense_replace=0,
    scoring_func="sqrtsoftplus",
    n_hash_layers=1,
    num_hash_layers=1,
    num_nextn_predict_layers=1,
    dspark_block_size=3,
    dspark_markov_rank=16,
    dspark_noise_token_id=7,
    dspark_target_layer_ids=[0, 1],
    dflash_config=dict(target_layer_ids=[0, 1]),
)
_V4_STAND_INS = ("deepseek_v4", "hyper_connections")
_V4_POOL = f"{_TORCH_TOPK} {_FP8_KV} --swa-full-tokens-ratio 0.8"

DEEPSEEK_V4 = TinyModel(
    _config("DeepseekV4ForCausalLM", "deepseek_v4", _V4, compress_ratios=[128, 4, 0]),
    _V4_STAND_INS,
    f"--attention-backend dsv4 {_V4_POOL}",
)
DEEPSEEK_V41 = TinyModel(
    _config(
        "DeepseekV4ForCausalLM",
        "deepseek_v41",
        _V4,
        num_hidden_layers=3,
        compress_ratios=[2, 1, 1, 0],
        kv_source_layer_ids=[0, 1],
        index_source_layer_ids=[0, 1],
        n_hash_layers=0,
        num_hash_layers=0,
    ),
    (*_V4_STAND_INS, "deepseek_v41"),
    # With SGLang's default on CUDA, a prefill approximates what decode steps have computed.
    f"--attention-backend dsv4 {_V4_POOL} --no-enable-decoder-swa-bounded-replay",
)
ERNIE = TinyModel(
    _config(
        "Ernie5_5_MoeForCausalLM",
        "ernie5_5_moe",
        _V4,
        {f"hybrid_mla_{name}": value for name, value in dict(_MLA, kv_lora_rank=512, num_attention_heads=2).items()},
        compress_ratios=[128, -2],
        index_topk=256,
        hidden_act="situ",
        activation_situ_beta=4.0,
        activation_situ_linear_beta=25.0,
        first_k_dense_replace=1,
        latent_moe_use_norm=True,
        moe_latent_size=64,
        moe_split_feature_routing=True,
        routed_scaling_factor_learnable=True,
        multimax="lm_head",
    ),
    ("dsa", *_V4_STAND_INS, "ernie"),
    f"--attention-backend ernie55 {_V4_POOL}",
)

# ---- recurrent states

_KIMI = _config(
    "KimiLinearForCausalLM",
    "kimi_linear",
    _TEXT,
    _MLA,
    mla_use_nope=True,
    mla_use_output_gate=True,
    linear_attn_config=dict(
        kda_layers=[1],
        full_attn_layers=[2],
        num_heads=2,
        head_dim=32,
        short_conv_kernel_size=4,
        gate_lower_bound=-5.0,
        use_full_rank_gate=True,
    ),
    num_experts=4,
    num_experts_per_token=2,
    num_shared_experts=1,
    moe_intermediate_size=64,
    first_k_dense_replace=1,
    routed_expert_hidden_size=64,
    latent_moe_use_norm=True,
    attn_res_block_size=1,
)
_KIMI_STATES = f"{_STATES} --enable-linear-replayssm-spec"
_KIMI_VISION = dict(
    media_placeholder_token_id=_FIRST_EXTRA,
    vision_config=dict(
        vt_num_hidden_layers=1,
        vt_num_attention_heads=2,
        vt_hidden_size=64,
        vt_intermediate_size=128,
        qkv_hidden_size=64,
    ),
)
_KIMI_MEDIA = ("<|media_pad|>", "<|media_begin|>", "<|media_content|>", "<|media_end|>")
KIMI_K3 = TinyModel(
    _config("KimiK3ForConditionalGeneration", "kimi_k3", _KIMI_VISION, text_config=_KIMI),
    ("kda", "kimi", "remote_code"),
    f"{_KIMI_STATES} --page-size 64",
    picture=_KIMI_MEDIA[0],
    extra_tokens=_KIMI_MEDIA,
    settings=_QWEN_PROCESSOR,
)
KIMI_K31 = replace(
    KIMI_K3,
    config=_config(
        "KimiK31ForConditionalGeneration",
        "kimi_k31",
        _KIMI_VISION,
        text_config=dict(
            _KIMI,
            kv_lora_rank=512,
            dsa_config=dict(dsa_layers=[2], index_topk=128, index_num_heads=4, index_head_dim=128),
        ),
    ),
    stand_ins=("dsa", *KIMI_K3.stand_ins),
    flags=f"{_DSA_FP8} {_KIMI_STATES}",
)

_LING = _config(
    "BailingMoeV3ForCausalLM",
    "bailing_hybrid",
    _TEXT | _MLA | _ROUTING | _ONE_GROUP,
    head_dim=64,
    layer_group_size=2,
    short_conv_kernel_size=4,
    no_kda_lora=True,
    kda_safe_gate=True,
    kda_lower_bound=-5.0,
    gated_attention_proj_granularity_type="head_wise",
    num_experts=4,
    num_shared_experts=1,
    score_function="sigmoid",
    moe_router_enable_expert_bias=True,
    num_nextn_predict_layers=1,
)
LING = TinyModel(_LING, ("kda",), _STATES)
LING_VL = TinyModel(
    _config("BailingMoeV3VLForConditionalGeneration", "bailing_moe_v3_vl", _QWEN_VISION, text_config=_LING),
    ("kda", "small_gaps", "remote_code"),
    _STATES,
    picture=IMAGE,
    settings=_QWEN_PROCESSOR,
)

_QWEN = dict(
    _TEXT | _GATED_DELTA,
    head_dim=32,
    full_attention_interval=2,
    rope_parameters=dict(_ROPE, partial_rotary_factor=0.25, mrope_section=[2, 1, 1], mrope_interleaved=True),
)
QWEN_3_5 = TinyModel(
    _config("Qwen3_5ForConditionalGeneration", "qwen3_5", _QWEN_VISION, text_config=_QWEN),
    flags=f"{_FP8_KV} {_STATES}",
    picture=IMAGE,
    settings=_QWEN_PROCESSOR,
)
QWEN_FLASH_NEXT = TinyModel(
    _config(
        "Qwen4ExpForConditionalGeneration",
        "qwen4_exp",
        _QWEN_VISION,
        text_config=dict(
            _QWEN | _QWEN_MOE,
            hc_lowrank=16,
            ple_layer_ids=[1],
            ngram_vocab_size_base=1000,
            heads_per_ngram=2,
            indexer_n_heads=4,
            indexer_kv_heads=1,
            indexer_head_dim=128,
            indexer_budget=128,
            indexer_compress_ratio=4,
            mtp_num_hidden_layers=1,
        ),
    ),
    ("small_gaps",),
    f"{_FP8_KV} {_STATES}",
    picture=IMAGE,
    settings=_QWEN_PROCESSOR,
)
NEMOTRON = TinyModel(
    _config(
        "NemotronH_Omni_Reasoning_V3",
        "NemotronH_Nano_Omni_Reasoning_V3",
        vit_hidden_size=384,
        projector_hidden_size=64,
        force_image_size=64,
        vision_config=dict(
            args=dict(model="vit_small_patch16_224", register_multiple=8), patch_size=16, preferred_resolution=[64, 64]
        ),
        llm_config=_config(
            "NemotronHForCausalLM",
            "nemotron_h",
            _TEXT | _ROUTING,
            num_hidden_layers=3,
            hybrid_override_pattern="M*E",
            head_dim=32,
            ssm_state_size=16,
            mamba_num_heads=8,
            mamba_head_dim=16,
            n_groups=8,
            mamba_n_groups=8,
            expand=1,
            chunk_size=64,
            n_routed_experts=4,
            moe_shared_expert_intermediate_size=64,
            mtp_hybrid_override_pattern="*E",
            num_nextn_predict_layers=1,
        ),
    ),
    ("small_gaps",),
    f"{_FP8_KV} {_STATES}",
    picture="<image>",
    extra_tokens=("<image>", "<img>", "</img>", "<video>"),
    settings={"tokenizer_config.json": dict(unk_token="<|video_pad|>")},  # the processor needs such a token
)

# ---- block-sparse attention, sliding windows, and plain KV


def _minimax(is_sparse: list[int], has_no_index_values: list[int]) -> Config:
    """The arguments have an entry for each layer."""
    return _config(
        "MiniMaxM3SparseForConditionalGeneration",
        "minimax_m3_vl",
        text_config=dict(
            _TEXT,
            model_type="minimax_m2",
            num_hidden_layers=3,
            num_key_value_heads=1,
            head_dim=128,
            rotary_dim=64,
            use_qk_norm=True,
            qk_norm_type="per_head",
            use_gemma_norm=True,
            hidden_act="swigluoai",
            swiglu_alpha=1.702,
            swiglu_limit=7.0,
            dense_intermediate_size=256,
            intermediate_size=64,
            shared_intermediate_size=64,
            num_local_experts=4,
            num_experts_per_tok=2,
            n_shared_experts=1,
            moe_layer_freq=[0, 1, 1],
            scoring_func="sigmoid",
            use_routing_bias=True,
            num_mtp_modules=0,
            sparse_attention_config=dict(
                use_sparse_attention=True,
                sparse_index_dim=128,
                sparse_num_index_heads=1,
                sparse_block_size=128,
                sparse_topk_blocks=2,
                sparse_init_block=0,
                sparse_local_block=1,
                sparse_attention_freq=is_sparse,
                sparse_disable_index_value=has_no_index_values,
            ),
        ),
        vision_config=dict(
            hidden_size=64,
            intermediate_size=128,
            num_hidden_layers=1,
            num_attention_heads=2,
            num_channels=3,
            image_size=56,
            patch_size=14,
            hidden_act="gelu",
            layer_norm_eps=1e-5,
            img_token_compression_config={},
            position_embedding_type="rope",
            rope_mode="3d",
            rope_theta=1e4,
            vision_segment_max_frames=4,
        ),
    )


MINIMAX = TinyModel(
    _minimax([0, 1, 1], [0, 0, 1]),
    ("minimax",),
    "--page-size 128",
    picture="]<]image[>[",
    extra_tokens=("]<]image[>[", "]<]video[>[", "]<]start of image[>[", "]<]end of image[>["),
    settings={"preprocessor_config.json": {}},
)
MINIMAX_NVFP4 = replace(MINIMAX, config=_minimax([1, 1, 1], [1, 1, 1]), stand_ins=("minimax_nvfp4",))
MUSE_SPARK = TinyModel(
    _config(
        "MuseSparkForConditionalGeneration",
        "muse_spark",
        audio_token_id=_FIRST_EXTRA,
        image_token_id=_FIRST_EXTRA + 1,
        video_token_id=_FIRST_EXTRA + 2,
        out_hidden_size=256,
        projector_hidden_size=64,
        text_config=dict(_TEXT | _WINDOW | _ROUTING, moe_hidden_size=64, num_local_experts=4),
        vision_config=dict(hidden_size=64, intermediate_size=128, num_attention_heads=2, num_hidden_layers=1),
        audio_config=dict(hidden_sizes=[8] * 4, depths=[1] * 4, out_hidden_size=128),
    ),
    ("small_gaps",),
    _FP8_KV,
    picture="<image>",
    extra_tokens=(
        *("<|audio|>", "<|patch|>", "<|video|>", "<|image_start|>", "<|image_end|>"),
        *("<|vid_start|>", "<|vid_end|>", "<|vid_frame_separator|>"),
    ),
)
FLINT = TinyModel(_config("FlintForCausalLM", "flint", _TEXT, _WINDOW, _QWEN_MOE), ("small_gaps",))
K2_HORIZON = TinyModel(
    _config(
        "K2HorizonForCausalLM",
        "k2_horizon",
        _TEXT | _ROUTING,
        head_dim=32,
        rope_head_dim=32,
        rope_parameters=_ROPE,
        query_key_norm=False,
        attention_bias=False,
        layernorm_num_groups=1,
        num_experts=4,
        num_shared_experts=1,
        norm_topk_prob=True,
        mlp_only_layers=[0],
        decoder_sparse_step=1,
        router_score_func="sigmoid",
        router_scaling_factor=1.0,
        moe_gate_bias=True,
    )
)
GRANITE = TinyModel(_config("GraniteForCausalLM", "granite", _TEXT, attention_multiplier=0.125))


def draft_for(target: TinyModel, algorithm: str) -> TinyModel:
    """A draft model for DFLASH or DSPARK that is not part of its target's checkpoint."""
    fields = dict(
        _TEXT,
        num_hidden_layers=1,
        head_dim=32,
        layer_types=["full_attention"],
        block_size=4,
        num_target_layers=target.config.get("text_config", target.config)["num_hidden_layers"],
        dflash_config=dict(target_layer_ids=[0], mask_token_id=7),
    )
    if algorithm == "DFLASH":
        return TinyModel(_config("DFlashDraftModel", "qwen3", fields))
    markov_head = dict(markov_rank=16, markov_head_type="vanilla", mask_token_id=7)
    return TinyModel(_config("Qwen3DSparkModel", "qwen3", fields, markov_head))
