"""Hy4: an indexer that pools its keys over groups of four tokens, sliding windows, hyper-connections, and DFLY.

The indexer's unpooled keys and their positions are in buffers beside the KV. A copy lacks them, and no page needs them,
because a page has only complete groups.
"""

from __future__ import annotations

import torch
from sglang.kernels.ops.attention.dsa import hy4_flash_indexpool as indexpool
from sglang.kernels.ops.layernorm import hy4_ihc
from sglang.srt.environ import envs
from sglang.srt.layers.attention.dsa_backend import DeepseekSparseAttnBackend
from sglang.srt.models import hunyuan_v4_flash, hunyuan_v4_flash_dfly
from sglang.srt.speculative.dfly_worker_v2 import DFlyWorkerV2
from torch.nn.functional import linear, rms_norm

from kevlar_testing.release_lines import IS_BEFORE_1_0_2
from kevlar_testing.stand_ins import sparse_attention
from kevlar_testing.stand_ins.patching import pin, replace, returning, rewrite
from kevlar_testing.stand_ins.sparse_attention import INDEX_DIM, hadamard, quantize

_GROUP_TOKENS = 4
_DRAFT_MLP_WIDTH = 256


def install() -> None:
    envs.SGLANG_DSA_FUSE_TOPK.set(True)  # these indexers return slots, as a fused top-k does
    replace(DeepseekSparseAttnBackend, _get_fused_topk_page_table=lambda _backend, slots: slots)
    replace(
        indexpool,
        indexpool_query=_queries,
        indexpool_pool_write=_store_pooled_keys,
        indexpool_decode_update=_store_decoded_keys,
        indexpool_verify_update=_store_verified_keys,
        indexpool_logits=_group_scores,
        indexpool_expand=_tokens_of_groups,
        window_indices=_tokens_of_windows,
    )
    # Decode steps select as a prefill does, and without FlashInfer.
    rewrite(hunyuan_v4_flash.FlashIndexPool._select, {"if decode and count > 0:": "if False:"})
    replace(hunyuan_v4_flash, _topk=sparse_attention.stable_topk)
    replace(
        hy4_ihc,
        hy4_ihc_post_pre_norm=_between_layers,
        fused_hy4_ihc_post=_after_layer,
        ihc_fuses_out_norm=returning(False),
    )
    verify = DFlyWorkerV2._forward_decode if IS_BEFORE_1_0_2 else DFlyWorkerV2._verify
    rewrite(verify, {"torch.cuda.current_stream()": "None"})
    _complete_dummy_weights()


def _complete_dummy_weights() -> None:
    """SGLang creates the engram's table and the draft's MLP only when it loads a checkpoint."""
    table, draft_layer = hunyuan_v4_flash.FlashEngramEmbedding, hunyuan_v4_flash_dfly.HYV4FlashDFlyLayer
    model = hunyuan_v4_flash.HYV4FlashForConditionalGeneration
    pin(model.load_weights, hunyuan_v4_flash_dfly.HYV4FlashDFly.load_weights)
    build, finish = model.__init__, model.post_load_weights

    def build_completely(self, config, quant_config=None, prefix=""):
        build(self, config, quant_config, prefix)
        for module in list(self.modules()):
            if isinstance(module, table):
                module.load("weight", torch.zeros(module.num_embeddings, module.dim))
            elif isinstance(module, draft_layer):
                module.materialize_mlp(_DRAFT_MLP_WIDTH, "cpu", torch.bfloat16)

    def finish_with_draft(self, *args, **options):
        finish(self, *args, **options)
        for layer in self.dfly.layers if self.dfly else ():
            hunyuan_v4_flash_dfly._split_kv_b_proj(layer.self_attn)

    replace(model, __init__=build_completely, post_load_weights=finish_with_draft)


# ---- the indexers


def _rotate_and_quantize(x, positions, inv_freq, mrope_section):
    """``x``: (tokens, heads, width). ``positions``: one for each token, or a time, a row and a column."""
    pairs = torch.arange(len(inv_freq))
    if positions.dim() == 1:
        positions = positions.unsqueeze(1)
    else:
        axes = pairs % 3
        positions = positions[:, axes * (pairs < 3 * torch.tensor(mrope_section)[axes])]
    angles = (positions.double() * inv_freq).unsqueeze(1)
    plain, rotary = x.double().chunk(2, -1)
    even, odd = rotary[..., 0::2], rotary[..., 1::2]
    rotated = [plain, even * angles.cos() - odd * angles.sin(), odd * angles.cos() + even * angles.sin()]
    return quantize(hadamard(torch.cat(rotated, -1).bfloat16().float()), INDEX_DIM, power_of_two=True)


def _queries(query, positions, head_weights, inv_freq, num_heads, mrope_section=None):
    queries, scales = _rotate_and_quantize(query.view(-1, num_heads, INDEX_DIM), positions, inv_freq, mrope_section)
    return queries, head_weights.float() * scales.squeeze(-1) * (num_heads * INDEX_DIM) ** -0.5


def _store_pooled_keys(
    raw_keys, members, positions, slots, wv_t, wg_t, ape, key_norm, eps, inv_freq, index_buf, page_size, mrope_section
):
    keys = raw_keys[members].double()
    pooled = (keys @ wv_t * (keys @ wg_t + ape).softmax(1)).sum(1, keepdim=True)
    pooled = rms_norm(pooled, (INDEX_DIM,), key_norm.double(), eps).bfloat16()
    quantized, scales = _rotate_and_quantize(pooled, positions, inv_freq, mrope_section)
    sparse_attention.store_index_keys(index_buf, slots, quantized, scales, page_size)


def _store_decoded_keys(
    keys,
    norm,
    eps,
    out_loc,
    seq_lens,
    pages,
    raw_keys,
    *pooling,
    rope_xyz,
    mrope_section,
    req_pool_indices=None,
    ring_size=0,
):
    """Each token has its own row of ``pages``. The last token of a group pools it.

    With a ``ring_size``, the unpooled keys and their positions are in a ring for each request, and not in KV slots.
    """

    def places(tokens, rows):
        if ring_size:
            return req_pool_indices[rows].long().unsqueeze(1) * ring_size + tokens % ring_size
        return _slots(tokens, pages, rows)

    raw_keys, ends = raw_keys.view(-1, INDEX_DIM), seq_lens.long().unsqueeze(1)
    live = ((seq_lens > 0) & (out_loc > 0)).nonzero().flatten()
    raw_keys[places(ends[live] - 1, live)[:, 0]] = rms_norm(keys[live], (INDEX_DIM,), norm, eps)
    rows = live[seq_lens[live] % _GROUP_TOKENS == 0]
    if len(rows):
        tokens = ends[rows] - _GROUP_TOKENS + torch.arange(_GROUP_TOKENS)
        members = places(tokens, rows)
        positions = tokens[:, 0] if rope_xyz is None else rope_xyz.view(-1, 3)[members[:, 0]]
        _store_pooled_keys(raw_keys, members, positions, _slots(tokens, pages, rows)[:, 0], *pooling, mrope_section)


def _store_verified_keys(keys, norm, eps, out_loc, block_starts, *args, **options):
    width = len(keys) // len(block_starts)
    if "req_pool_indices" in options:
        options["req_pool_indices"] = options["req_pool_indices"].repeat_interleave(width)
    seq_lens = block_starts.unsqueeze(1) + 1 + torch.arange(width)
    _store_decoded_keys(keys, norm, eps, out_loc, seq_lens.flatten(), *args, **options)


def _group_scores(q_fp8, weights, pages, row_to_batch, positions, index_buf, page_size, num_groups):
    """A group's key is in the slot of its first token. A query sees the groups before its own."""
    scores = torch.full((len(q_fp8), num_groups), -torch.inf)
    keys, scales = sparse_attention.index_page_views(index_buf, page_size)
    for request in row_to_batch.unique():
        rows = (row_to_batch == request).nonzero().flatten()
        visible = positions[rows].unsqueeze(1) // _GROUP_TOKENS
        groups = torch.arange(int(visible.max()))
        (slots,) = _slots(groups.unsqueeze(0) * _GROUP_TOKENS, pages, request.view(1))
        at = slots // page_size, slots % page_size
        found = sparse_attention.index_scores(q_fp8[rows], (keys[at], scales[at]), weights[rows])
        scores[rows, : len(groups)] = found.masked_fill(groups >= visible, -torch.inf)
    return scores


def _tokens_of_groups(picked, values, positions, pages, row_to_batch, ragged_offsets, topk):
    """The picked groups, and the query's own group up to the query."""
    own = positions.unsqueeze(1) // _GROUP_TOKENS
    groups = torch.cat([picked.masked_fill(values == -torch.inf, -1), own], 1)
    tokens = (groups.unsqueeze(2) * _GROUP_TOKENS + torch.arange(_GROUP_TOKENS)).flatten(1)
    return _packed(tokens, positions, pages, row_to_batch, ragged_offsets, topk)


def _tokens_of_windows(positions, pages, row_to_batch, ragged_offsets, window, topk):
    tokens = positions.unsqueeze(1) - torch.arange(window)
    return _packed(tokens, positions, pages, row_to_batch, ragged_offsets, topk)


def _packed(tokens, positions, pages, row_to_batch, ragged_offsets, topk):
    """The slots of those tokens that their query can see, and then -1."""
    assert ragged_offsets is None  # only a prefill with KV in fp8 has these
    tokens = tokens.masked_fill(tokens > positions.unsqueeze(1), -1).sort(descending=True).values
    slots = _slots(tokens.clamp(min=0), pages, row_to_batch).masked_fill(tokens < 0, -1)
    return torch.nn.functional.pad(slots, (0, topk - slots.shape[1]), value=-1).int()


def _slots(tokens, pages, rows):
    size = indexpool.TOKENS_PER_PAGE
    return pages[rows.unsqueeze(1), tokens // size].long() * size + tokens % size


# ---- the hyper-connections


def _after_layer(output, residual, post):
    return (post.unsqueeze(-1) * output.double().unsqueeze(1) + residual).to(output.dtype)


def _between_layers(
    output, residual, post, hc_fn, hc_scale, hc_base, magnitude, norm_eps, hc_eps, rms_weight, rms_eps, *_, **__
):
    """Returns the streams, the input of the next layer, and the weights with which its output joins the streams."""
    if output is not None:
        residual = _after_layer(output, residual, post)
    streams = residual.double()
    gates = linear(rms_norm(streams.flatten(1), hc_fn.shape[1:], eps=norm_eps), hc_fn)
    before, after = (gates * hc_scale.repeat_interleave(streams.shape[1]) + hc_base).sigmoid().chunk(2, -1)
    x = ((before + hc_eps).unsqueeze(-1) * streams).sum(1)
    x = rms_norm(x, x.shape[-1:], rms_weight.double(), rms_eps)
    return residual, x.to(residual.dtype), (magnitude * after + hc_eps).float()
