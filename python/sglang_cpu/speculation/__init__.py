"""Lets SGLang decode speculatively on a CPU with plain torch.

SGLang has a code path for its own CPU engine, whose kernels are in ``sgl_kernel``. This package selects that path and
supplies the kernels, in `trees` and `slots`. `attention` adds what ``torch_native`` lacks.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from functools import cache
from types import ModuleType
from typing import Any

import torch

from sglang_cpu import batch_invariance

#: replaces a name in a module: ``module, name, value``
Replace = Callable[[str, str, Any], None]

#: the algorithms that this platform supports
ALGORITHMS = ("EAGLE", "EAGLE3", "STANDALONE", "NGRAM")

_KERNELS = "sglang.kernels.ops.speculative"


def apply(replace: Replace) -> None:
    # Draft trees are sampled with this hash, which SGLang has for a CPU only in sgl_kernel.
    replace("sglang.kernels.ops.sampling.murmur_hash", "murmur_hash32", batch_invariance.murmur_hash32)


@cache
def prepare() -> None:
    """Replace what SGLang's workers for speculative decoding need. Call this before they are imported.

    Raises:
        RuntimeError: this version of SGLang lacks something that is replaced.
    """
    from sglang_cpu.speculation import attention, slots, trees

    indices = ModuleType(f"{_KERNELS}.reconstruct_tree")
    indices.reconstruct_indices_from_tree_mask_func = trees.indices_of_mask  # type: ignore[attr-defined]
    sys.modules[indices.__name__] = indices  # SGLang's does not import without compiled kernels
    for name, kernels in (
        (
            f"{_KERNELS}.spec_tree",
            {
                "sgl_build_tree_kernel_efficient_cpu": trees.build_tree,
                "sgl_verify_tree_greedy_cpu": trees.accept_matching_path,
            },
        ),
        (
            f"{_KERNELS}.cache_locs",
            {
                "assign_draft_cache_locs_contiguous_cpu": slots.of_drafts,
                "assign_extend_cache_locs_cpu": slots.of_positions,
            },
        ),
        (
            f"{_KERNELS}.eagle",
            {"fill_accept_out_cache_loc_cpu": slots.of_accepted, "fill_bonus_tokens_cpu": slots.last_accepted},
        ),
        # The KV pool tests this kernel when it is created. Later, torch copies its rows.
        ("sglang.kernels.ops.kvcache.cache_move", {"copy_all_layer_kv_cache_cpu": _no_op}),
        ("sglang.srt.mem_cache.allocation", {"assign_req_to_token_pool_cpu": slots.give}),
        ("sglang.srt.speculative.eagle_utils", {}),
        ("sglang.srt.speculative.eagle_worker_common", {}),
        ("sglang.srt.speculative.eagle_worker_v2", {}),
        ("sglang.srt.speculative.ngram_worker", {}),
    ):
        module: Any = importlib.import_module(name)
        if not hasattr(module, "_is_cpu"):
            raise RuntimeError(f"{name} has no path for a CPU any more; the CPU platform takes it")
        module._is_cpu = True
        vars(module).update(kernels)
    importlib.import_module("sglang.srt.managers.overlap_utils").gather_spec_extras = slots.rows  # type: ignore[attr-defined]
    importlib.import_module("sglang.srt.environ").envs.SGLANG_NATIVE_MOVE_KV_CACHE.set(True)
    attention.install()
    if not torch.cuda.is_available():
        # Many models call it when a draft takes over their embedding.
        torch.cuda.synchronize = _no_op


def _no_op(*_: Any, **__: Any) -> None:
    return None
