"""Stand-ins for CUDA kernels, with which SGLang's GPU-only models, attention backends and KV pools run on a CPU.

Where SGLang has a torch path, or Triton's interpreter is fast enough, SGLang's own code runs. The other stand-ins read
and write the pools in the kernels' layouts. Few were compared with the kernels, so a test that uses them shows
that a resumed request gets the state that it had, and not that the model computes what it computes on a GPU.

Each module has an ``install``. `patching` makes a stand-in fail when the function that it stands for changes.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable

#: For a server with stand-ins. Triton and SGLang read some of these when they are imported.
ENVIRONMENT = {
    "TRITON_INTERPRET": "1",
    "SGLANG_FP8_PAGED_MQA_LOGITS_TORCH": "1",
    # Without these fused kernels, SGLang takes its paths in torch or Triton.
    "SGLANG_DSA_FUSE_TOPK": "0",
    "SGLANG_OPT_DEEPGEMM_HC_PRENORM": "0",
    "SGLANG_OPT_DSV4_NONPAGED_INDEXER": "0",
    "SGLANG_OPT_FLASHMLA_SPARSE_PREFILL": "0",
    "SGLANG_OPT_FUSE_MHC_POST_PRE": "0",
    "SGLANG_OPT_USE_FUSED_HASH_TOPK": "0",
    "SGLANG_OPT_USE_MULTI_STREAM_OVERLAP": "0",
    "SGLANG_OPT_USE_TILELANG_MHC_POST": "0",
    "SGLANG_OPT_USE_TILELANG_MHC_PRE": "0",
    "SGLANG_OPT_USE_TOPK_V2": "0",
}
_SHARED = ("cuda_platform", "exact_products", "triton_interpreter", "random_weights")


def install(names: Iterable[str]) -> None:
    """Install the stand-ins that all models need, and those of the named modules. Call this once SGLang is imported."""
    from kevlar_testing.stand_ins import patching

    for name in (*_SHARED, *names):
        importlib.import_module(f"{__name__}.{name}").install()
    patching.update_importers()
