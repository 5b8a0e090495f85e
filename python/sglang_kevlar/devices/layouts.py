"""The layouts to which a replica may shrink, their flags, and the limits that SGLang's checks of flags do not see."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from sglang_kevlar.config import cli
from sglang_kevlar.core.layout import Layout

#: SGLang's sizes that must divide the TP size, and so shrink with it
DIVIDE_TP_SIZE = ("ep_size", "dcp_size", "attn_cp_size", "moe_dp_size", "moe_dense_tp_size", "shared_experts_tp_size")
#: A layout must leave this share of --mem-fraction-static to the KV pool.
MIN_KV_SHARE = 0.05


def smaller_layouts(full: Layout) -> list[Layout]:
    """The best comes first. A larger TP size beats more ranks, because pipeline stages do not shorten the ITL.

    Only divisors of the TP size are known to divide all that the model shards.
    """
    tp_sizes = [size for size in range(full.tp_size, 0, -1) if full.tp_size % size == 0]
    return [Layout(tp_size, pp_size) for tp_size in tp_sizes for pp_size in range((full.ranks - 1) // tp_size, 0, -1)]


def flags_for(layout: Layout, sizes: Mapping[str, int | None]) -> list[str]:
    """The flags that override those of the launch. ``sizes``: its given values of `DIVIDE_TP_SIZE`."""
    shrunk = {name: math.gcd(size, layout.tp_size) for name, size in sizes.items() if size and layout.tp_size % size}
    return cli.to_flags({**layout._asdict(), **shrunk})


@dataclass(frozen=True, kw_only=True)
class ModelLimits:
    layers: int
    kv_heads: int
    supports_pp: bool = True
    attn_dp_size: int = 1
    #: the size of all weights, and the bytes of one device that weights and KV may take; 0 if unknown
    weight_bytes: float = 0
    device_bytes: float = 0

    def refusal(self, layout: Layout) -> str:
        """Why the model cannot run in this layout; empty if it may."""
        attn_tp_size = layout.tp_size // self.attn_dp_size
        if layout.tp_size % self.attn_dp_size:  # clients and gateways address DP ranks by number
            return f"the number of attention DP ranks stays {self.attn_dp_size}, which must divide the TP size"
        if layout.pp_size > 1 and not self.supports_pp:
            return "SGLang has no pipeline parallelism for this model"
        if layout.pp_size > self.layers:
            return f"the model has only {self.layers} layers"
        if self.kv_heads % attn_tp_size and attn_tp_size % self.kv_heads:
            return f"the model's {self.kv_heads} KV heads cannot be divided evenly"
        shard_bytes = self.weight_bytes * math.ceil(self.layers / layout.pp_size) / self.layers / layout.tp_size
        if shard_bytes > (1 - MIN_KV_SHARE) * self.device_bytes > 0:
            return f"the weights leave no KV cache in the {self.device_bytes / 2**30:.0f} GiB that a GPU may use"
        return ""
