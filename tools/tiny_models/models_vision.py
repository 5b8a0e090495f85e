"""Tiny models that read more than text: ``vision`` is laid out as Qwen2.5-VL, and ``audio`` as Qwen2-Audio."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

from make_tokenizer import SPECIAL_TOKENS, VOCAB_SIZE
from model_parts import copy_tokenizer, random_tensor, save_tensors, write_json

if TYPE_CHECKING:
    import torch

#: These follow the tokens of the other models, so that text has the same ids.
VISION_TOKENS = ["<|vision_start|>", "<|vision_end|>", "<|image_pad|>", "<|video_pad|>"]
VISION_START, VISION_END, IMAGE, VIDEO = range(VOCAB_SIZE, VOCAB_SIZE + len(VISION_TOKENS))
AUDIO_TOKENS = ["<|audio_bos|>", "<|audio_eos|>", "<|AUDIO|>"]
ALL_TOKENS = VOCAB_SIZE + 64

HIDDEN = 128
HEADS = 4
KV_HEADS = 2
HEAD_DIM = 32
INTERMEDIATE = 384

VISION_HIDDEN = 64
VISION_INTERMEDIATE = 128
VISION_LAYERS = 2
PATCH = 14
MERGED = 2
FRAMES = 2

AUDIO_HIDDEN = 32
MEL_BINS = 16
#: of 30 seconds, which is what such a model reads at once
AUDIO_POSITIONS = 1500

TEMPLATE = """\
{%- for message in messages %}
    {{- '<|im_start|>' + message.role + '\\n' }}
    {%- if message.content is string %}
        {{- message.content }}
    {%- else %}
        {%- for part in message.content or [] %}
            {%- if part.type == 'image' or 'image' in part or 'image_url' in part %}
                {{- '<|vision_start|><|image_pad|><|vision_end|>' }}
            {%- elif part.type == 'video' or 'video' in part %}
                {{- '<|vision_start|><|video_pad|><|vision_end|>' }}
            {%- elif 'text' in part %}
                {{- part.text }}
            {%- endif %}
        {%- endfor %}
    {%- endif %}
    {{- '<|im_end|>\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|im_start|>assistant\\n' }}
{%- endif %}
"""


Shapes = dict[str, tuple[int, ...]]


def _text(layers: int) -> dict[str, Any]:
    return {
        "vocab_size": ALL_TOKENS,
        "hidden_size": HIDDEN,
        "intermediate_size": INTERMEDIATE,
        "num_hidden_layers": layers,
        "num_attention_heads": HEADS,
        "num_key_value_heads": KV_HEADS,
        "max_position_embeddings": 32768,
        "rms_norm_eps": 1e-6,
        "rope_theta": 10000.0,
        "hidden_act": "silu",
        "tie_word_embeddings": False,
        "use_sliding_window": False,
        "bos_token_id": 0,
        "eos_token_id": 2,
        "pad_token_id": 0,
    }


def _vision_config(layers: int) -> dict[str, Any]:
    return _text(layers) | {
        "architectures": ["Qwen2_5_VLForConditionalGeneration"],
        "model_type": "qwen2_5_vl",
        "rope_scaling": {"type": "mrope", "mrope_section": [4, 6, 6]},
        "vision_start_token_id": VISION_START,
        "vision_end_token_id": VISION_END,
        "image_token_id": IMAGE,
        "video_token_id": VIDEO,
        "vision_config": {
            "model_type": "qwen2_5_vl",
            "depth": VISION_LAYERS,
            "hidden_size": VISION_HIDDEN,
            "hidden_act": "silu",
            "intermediate_size": VISION_INTERMEDIATE,
            "num_heads": 2,
            "in_channels": 3,
            "in_chans": 3,
            "out_hidden_size": HIDDEN,
            "patch_size": PATCH,
            "spatial_patch_size": PATCH,
            "spatial_merge_size": MERGED,
            "temporal_patch_size": FRAMES,
            "tokens_per_second": 2,
            "window_size": 112,
            "fullatt_block_indexes": [VISION_LAYERS - 1],
        },
    }


def _audio_config(layers: int) -> dict[str, Any]:
    return {
        "architectures": ["Qwen2AudioForConditionalGeneration"],
        "model_type": "qwen2_audio",
        "audio_token_index": VOCAB_SIZE + AUDIO_TOKENS.index("<|AUDIO|>"),
        "text_config": _text(layers) | {"model_type": "qwen2"},
        "audio_config": {
            "model_type": "qwen2_audio_encoder",
            "d_model": AUDIO_HIDDEN,
            "encoder_layers": 1,
            "encoder_attention_heads": 2,
            "encoder_ffn_dim": 2 * AUDIO_HIDDEN,
            "num_mel_bins": MEL_BINS,
            "max_source_positions": AUDIO_POSITIONS,
        },
    }


def _linear(name: str, rows: int, columns: int, bias: bool = True) -> Shapes:
    return {f"{name}.weight": (rows, columns)} | ({f"{name}.bias": (rows,)} if bias else {})


def _mlp(name: str, hidden: int, intermediate: int, bias: bool) -> Shapes:
    return (
        _linear(f"{name}.gate_proj", intermediate, hidden, bias)
        | _linear(f"{name}.up_proj", intermediate, hidden, bias)
        | _linear(f"{name}.down_proj", hidden, intermediate, bias)
    )


def _text_shapes(layers: int, prefix: str = "") -> Shapes:
    shapes: Shapes = {
        f"{prefix}model.embed_tokens.weight": (ALL_TOKENS, HIDDEN),
        f"{prefix}model.norm.weight": (HIDDEN,),
        f"{prefix}lm_head.weight": (ALL_TOKENS, HIDDEN),
    }
    for index in range(layers):
        layer = f"{prefix}model.layers.{index}"
        shapes[f"{layer}.input_layernorm.weight"] = (HIDDEN,)
        shapes[f"{layer}.post_attention_layernorm.weight"] = (HIDDEN,)
        shapes |= _linear(f"{layer}.self_attn.q_proj", HEADS * HEAD_DIM, HIDDEN)
        shapes |= _linear(f"{layer}.self_attn.k_proj", KV_HEADS * HEAD_DIM, HIDDEN)
        shapes |= _linear(f"{layer}.self_attn.v_proj", KV_HEADS * HEAD_DIM, HIDDEN)
        shapes |= _linear(f"{layer}.self_attn.o_proj", HIDDEN, HEADS * HEAD_DIM, bias=False)
        shapes |= _mlp(f"{layer}.mlp", HIDDEN, INTERMEDIATE, bias=False)
    return shapes


def _vision_shapes(layers: int) -> Shapes:
    shapes = _text_shapes(layers) | {
        "visual.patch_embed.proj.weight": (VISION_HIDDEN, 3, FRAMES, PATCH, PATCH),
        "visual.merger.ln_q.weight": (VISION_HIDDEN,),
    }
    for index in range(VISION_LAYERS):
        block = f"visual.blocks.{index}"
        shapes[f"{block}.norm1.weight"] = (VISION_HIDDEN,)
        shapes[f"{block}.norm2.weight"] = (VISION_HIDDEN,)
        shapes |= _linear(f"{block}.attn.qkv", 3 * VISION_HIDDEN, VISION_HIDDEN)
        shapes |= _linear(f"{block}.attn.proj", VISION_HIDDEN, VISION_HIDDEN)
        shapes |= _mlp(f"{block}.mlp", VISION_HIDDEN, VISION_INTERMEDIATE, bias=True)
    together = VISION_HIDDEN * MERGED * MERGED
    shapes |= _linear("visual.merger.mlp.0", together, together)
    shapes |= _linear("visual.merger.mlp.2", HIDDEN, together)
    return shapes


def _audio_shapes(layers: int) -> Shapes:
    tower, layer = "audio_tower", "audio_tower.layers.0"
    shapes = _text_shapes(layers, "language_model.") | {
        f"{tower}.conv1.weight": (AUDIO_HIDDEN, MEL_BINS, 3),
        f"{tower}.conv1.bias": (AUDIO_HIDDEN,),
        f"{tower}.conv2.weight": (AUDIO_HIDDEN, AUDIO_HIDDEN, 3),
        f"{tower}.conv2.bias": (AUDIO_HIDDEN,),
        f"{tower}.embed_positions.weight": (AUDIO_POSITIONS, AUDIO_HIDDEN),
    }
    for norm in (f"{tower}.layer_norm", f"{layer}.self_attn_layer_norm", f"{layer}.final_layer_norm"):
        shapes |= {f"{norm}.weight": (AUDIO_HIDDEN,), f"{norm}.bias": (AUDIO_HIDDEN,)}
    for part in ("q_proj", "k_proj", "v_proj", "out_proj"):
        shapes |= _linear(f"{layer}.self_attn.{part}", AUDIO_HIDDEN, AUDIO_HIDDEN, bias=part != "k_proj")
    shapes |= _linear(f"{layer}.fc1", 2 * AUDIO_HIDDEN, AUDIO_HIDDEN)
    shapes |= _linear(f"{layer}.fc2", AUDIO_HIDDEN, 2 * AUDIO_HIDDEN)
    shapes |= _linear("multi_modal_projector.linear", HIDDEN, AUDIO_HIDDEN)
    return shapes


def _gain(name: str, layers: int) -> float:
    """As in `make_models.py`. What an image becomes is to be as large as text is, so that answers depend on it."""
    if name.endswith(("q_proj.weight", "k_proj.weight")):
        return 1.5 if layers >= 4 else 1.8
    if name.endswith("lm_head.weight"):
        return 3.0
    if name.endswith("model.embed_tokens.weight"):
        return math.sqrt(HIDDEN)
    return 2.0 if name.startswith(("visual.merger.mlp", "multi_modal_projector")) else 1.0


def _weights(shapes: Shapes, seed: int, layers: int) -> dict[str, torch.Tensor]:
    import torch

    tensors = {}
    for name, shape in shapes.items():
        if name.endswith(".bias"):
            tensors[name] = torch.zeros(shape)
        elif len(shape) == 1:
            tensors[name] = torch.ones(shape)
        else:
            flat = random_tensor(name, (shape[0], math.prod(shape[1:])), seed, _gain(name, layers))
            tensors[name] = flat.reshape(shape)
        if name.endswith("lm_head.weight"):
            tensors[name][: len(SPECIAL_TOKENS)] = 0.0
            tensors[name][VOCAB_SIZE:] = 0.0
    return tensors


def _write_tokenizer(out: Path, tokens: list[str]) -> None:
    copy_tokenizer(out)
    file = out / "tokenizer.json"
    tokenizer = json.loads(file.read_text("utf-8"))
    for number, token in enumerate(tokens, VOCAB_SIZE):
        flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
        tokenizer["added_tokens"].append({"id": number, "content": token, **flags})
    file.write_text(json.dumps(tokenizer, ensure_ascii=False) + "\n", "utf-8")
    (out / "chat_template.jinja").write_text(TEMPLATE, "utf-8")


def _make(
    out: Path, config: dict[str, Any], shapes: Shapes, tokens: list[str], dtype: str, seed: int, layers: int
) -> None:
    save_tensors(_weights(shapes, seed, layers), dtype, out / "model.safetensors")
    write_json(out / "config.json", config | {"dtype": dtype, "torch_dtype": dtype})
    write_json(out / "generation_config.json", {"bos_token_id": 0, "eos_token_id": [2, 0], "pad_token_id": 0})
    _write_tokenizer(out, tokens)


def make_vision(out: Path, dtype: str, seed: int, layers: int) -> None:
    _make(out, _vision_config(layers), _vision_shapes(layers), VISION_TOKENS, dtype, seed, layers)
    processor = {
        "processor_class": "Qwen2_5_VLProcessor",
        "image_processor_type": "Qwen2VLImageProcessor",
        "min_pixels": 4 * (PATCH * MERGED) ** 2,
        "max_pixels": 16384 * (PATCH * MERGED) ** 2,
        "patch_size": PATCH,
        "temporal_patch_size": FRAMES,
        "merge_size": MERGED,
        "image_mean": [0.48145466, 0.4578275, 0.40821073],
        "image_std": [0.26862954, 0.26130258, 0.27577711],
    }
    write_json(out / "preprocessor_config.json", processor)


def make_audio(out: Path, dtype: str, seed: int, layers: int) -> None:
    _make(out, _audio_config(layers), _audio_shapes(layers), AUDIO_TOKENS, dtype, seed, layers)
    processor = {
        "processor_class": "Qwen2AudioProcessor",
        "feature_extractor_type": "WhisperFeatureExtractor",
        "feature_size": MEL_BINS,
        "sampling_rate": 16000,
        "hop_length": 160,
        "n_fft": 400,
        "chunk_length": 30,
        "return_attention_mask": True,
    }
    write_json(out / "preprocessor_config.json", processor)


KINDS = {"vision": make_vision, "audio": make_audio}
