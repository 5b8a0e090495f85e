"""Decides whether frontends preprocess images and video on a GPU (``--media-device``).

SGLang's processors use the first GPU wherever they see one. The frontend serves all worker groups, so the loss of that
GPU would fail their requests too, and the frontend's CUDA context would block a reset of the GPU.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import TYPE_CHECKING

from sglang_kevlar.config.plan import KevlarArgs

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

logger = logging.getLogger(__name__)

#: Architectures whose processor in SGLang has no path for the CPU.
_NEED_A_GPU = frozenset({"Ernie4_5_VLMoeForConditionalGeneration"})


def hides_gpus(kevlar: KevlarArgs, architectures: Collection[str]) -> bool:
    """Whether to hide GPUs from the frontends of a multimodal model with these ``architectures``."""
    if kevlar.media_device != "auto":
        return kevlar.media_device == "cpu"
    several_groups = kevlar.worker_groups > 1 or kevlar.listen is not None
    return several_groups and _NEED_A_GPU.isdisjoint(architectures)


def preprocess_on_cpu(server_args: ServerArgs) -> None:
    """Override ``--mm-preprocessing-device cuda``, with which a frontend that sees no GPU would fail every image."""
    from sglang.srt.arg_groups.overrides import declare_resolution

    from sglang_kevlar.upstream.adapter import flags_api

    if flags_api.requires_gpu_for_media(server_args):
        logger.warning(
            "--mm-preprocessing-device: cpu is used instead of cuda, so that the frontend depends on no GPU. "
            "To use the GPU, add --media-device gpu."
        )
        declare_resolution(server_args, "sglang_kevlar", mm_preprocessing_device="cpu")
