"""Models that need no kernel of their own, but for which SGLang or `sglang_cpu` must take another path."""

from __future__ import annotations

import inspect

from sglang.srt.arg_groups.model_overrides import flint
from sglang.srt.layers.attention.qsa import config as qsa_config
from sglang.srt.layers.attention.qsa.qsa_indexer import QSAIndexer
from sglang.srt.layers.moe import fused_moe_native
from sglang.srt.layers.muse_spark.fused import glue
from sglang.srt.layers.rotary_embedding.rope_variant import DeepseekScalingRotaryEmbedding
from sglang.srt.models import muse_spark
from sglang.srt.models.bailing_mm_v3 import BailingMoeV3VLForConditionalGeneration

from kevlar_testing.stand_ins.patching import assign, replace, returning, rewrite, swap
from sglang_cpu import linear_attention


def install() -> None:
    _install_gigachat()

    # Qwen3.8 Flash Next: SGLang has all of QSA in torch. With any top-k, a short context exceeds it.
    assign(qsa_config, _COMPRESSED_BLOCK_TOPK=range(1, 4096))
    rewrite(QSAIndexer._validate_config, {"not in (512, 2048)": "< 1"})
    assign(QSAIndexer, forward_native=QSAIndexer.forward_cuda)

    # Flint accepts only backends with attention sinks, which `sglang_cpu` gives torch_native.
    assign(flint, _SINK_ATTENTION_BACKENDS=(*flint._SINK_ATTENTION_BACKENDS, "torch_native"))

    # Muse Spark has a path for SGLang's own CPU engine.
    assign(muse_spark, _is_cpu=True)
    replace(glue, _fa3_ok=returning(False))

    # Nemotron's experts have a squared ReLU, which SGLang's MoE in torch lacks.
    experts = inspect.getclosurevars(fused_moe_native.moe_forward_native).nonlocals["original"]
    refusal = 'raise ValueError(f"Unsupported activation: {moe_runner_config.activation=}")'
    rewrite(experts, {refusal: "act = lambda x: x.relu().square()"})

    # Ling 3.2: with dummy weights, nothing tells the language model that its weights are loaded.
    BailingMoeV3VLForConditionalGeneration.post_load_weights = lambda model: model.model.post_load_weights()


def _install_gigachat() -> None:
    rotate = DeepseekScalingRotaryEmbedding.forward_native

    def rotate_by_head(embedding, positions, query, key, *args, **options):
        """The indexer's key has no dimension for heads."""
        with_heads = (x.unsqueeze(1) if x.dim() == 2 else x for x in (query, key))
        rotated_query, rotated_key = rotate(embedding, positions, *with_heads, *args, **options)
        return rotated_query.view(query.shape), rotated_key.view(key.shape)

    def without_rounding(kernel):
        return lambda *args, round_beta_to_input_dtype=False, **options: kernel(*args, **options)

    replace(DeepseekScalingRotaryEmbedding, forward_native=rotate_by_head)
    swap(linear_attention, **{name: without_rounding(getattr(linear_attention, name)) for name in ("gates", "decode")})
