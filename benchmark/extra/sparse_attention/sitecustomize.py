"""Simulates an attention whose time does not grow with the context, in each process that has this folder on its path.

On a CPU, attention over 8,000 tokens takes ten times as long as all else that a server does for a token. Here a token
attends to a few positions that are spread over its whole context. All KV is still written, and wrong KV still shows.
"""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

POSITIONS = 16


def attend(backend: Any, batch: Any) -> bool:
    """See `sglang_cpu.torch_attention.extend_by`."""
    import torch

    rows, positions = batch.req_pool_indices, batch.seq_lens - 1
    if batch.extend_seq_lens is not None:
        rows = rows.repeat_interleave(batch.extend_seq_lens)
        spans = zip(batch.extend_prefix_lens.tolist(), batch.seq_lens.tolist(), strict=True)
        positions = torch.cat([torch.arange(start, end) for start, end in spans])
    attended = positions.unsqueeze(1) * torch.arange(POSITIONS) // (POSITIONS - 1)
    slots = batch.req_to_token[rows.unsqueeze(1), attended]
    keys, values = (cache[slots].transpose(1, 2) for cache in (batch.k_cache, batch.v_cache))
    batch.output[:] = torch.nn.functional.scaled_dot_product_attention(
        batch.query.unsqueeze(2), keys, values, enable_gqa=batch.enable_gqa, scale=batch.scaling
    ).squeeze(2)
    return True


class Finder:
    """Replaces the attention once it is imported, so that other processes need not import PyTorch."""

    @staticmethod
    def find_spec(name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != "sglang_cpu.torch_attention":
            return None
        spec: Any = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_replace(module: Any) -> None:
            execute(module)
            module.make_extend = module.extend_by(attend)
            module.make_decode = module.decode_by(attend)

        spec.loader.exec_module = execute_and_replace
        return spec


sys.meta_path.insert(0, Finder)
