"""Decides whether frontends preprocess images and video on a GPU (``--media-device``).

SGLang's processors use the first GPU wherever they see one. The frontend serves all worker groups, so the loss of that
GPU would fail their requests too, and the frontend's CUDA context would block a reset of the GPU.
"""

from __future__ import annotations

from collections.abc import Collection

from sglang_kevlar.config.plan import KevlarArgs

#: Architectures whose processor in SGLang has no path for the CPU.
_NEED_A_GPU = frozenset({"Ernie4_5_VLMoeForConditionalGeneration"})


def hides_gpus(kevlar: KevlarArgs, architectures: Collection[str]) -> bool:
    """Whether to hide GPUs from the frontends of a multimodal model with these ``architectures``."""
    if kevlar.media_device != "auto":
        return kevlar.media_device == "cpu"
    several_groups = kevlar.worker_groups > 1 or kevlar.listen is not None
    return several_groups and _NEED_A_GPU.isdisjoint(architectures)
