"""ERNIE 5.5, which has the attention of both DSA and DeepSeek V4."""

from __future__ import annotations

import importlib

import torch
from sglang.srt.models import ernie55
from torch.nn.functional import normalize

from kevlar_testing.stand_ins.patching import replace, returning

#: Random slopes near 1 would give one token all of the probability.
_SLOPE_SCALE = 0.01


def install() -> None:
    router, window, multimax = (
        importlib.import_module(f"sglang.kernels.ops.{name}")
        for name in ("moe.multi_router", "attention.dsa.append_window_to_topk", "activation.multimax")
    )
    replace(ernie55, check_supported_deployment=returning(None))
    replace(router, multi_router_topk=_choose_experts)
    replace(window, append_window_to_topk=_append_window)
    replace(multimax, multimax=lambda x, ranges, slopes: multimax.multimax_torch(x, ranges, slopes * _SLOPE_SCALE))


def _choose_experts(logits, correction_bias, per_expert_scale, topk, renormalize, *, num_routers):
    scores = logits.unflatten(1, (num_routers, logits.shape[1] // num_routers)).double().sigmoid().sum(1)
    experts = (scores + correction_bias).topk(topk).indices
    return (normalize(scores.gather(1, experts), p=1) * per_expert_scale[experts]).float(), experts.int()


def _append_window(topk_slots, seq_lens, page_table, *, window, page_size, page_rows=None, ragged_offsets=None, **_):
    positions = (seq_lens.unsqueeze(1) - window + torch.arange(window)).long()
    if ragged_offsets is not None:
        slots = ragged_offsets.unsqueeze(1) + positions
    else:
        rows = torch.arange(len(seq_lens)) if page_rows is None else page_rows.long()
        slots = page_table[rows.unsqueeze(1), positions.clamp(min=0) // page_size] * page_size + positions % page_size
    selected = torch.cat([topk_slots, slots.masked_fill(positions < 0, -1).int()], 1)
    return selected, torch.full((len(selected),), selected.shape[1])
