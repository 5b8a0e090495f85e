"""What Kimi's and Ling's checkpoints have as their own code for pictures. The tiny models have Qwen's processor."""

from __future__ import annotations

import numpy as np
import torch
from sglang.srt.multimodal.media_io import load_image
from sglang.srt.multimodal.processors import bailing_mm, kimi_k3
from transformers import Qwen3VLProcessor

from kevlar_testing.stand_ins.patching import pin

_PATCH_PIXELS, _MERGED_PATCHES, _MAX_PATCHES = 14, 2, 1024
_MEAN = _DEVIATION = (0.5, 0.5, 0.5)


def install() -> None:
    pin(kimi_k3.KimiK3GPUProcessorWrapper._checkpoint_preprocess)
    Qwen3VLProcessor.media_processor = _KimiMediaProcessor()
    pin(bailing_mm.BailingMMMultimodalProcessor._processor_fetch_mm_input)
    Qwen3VLProcessor.process_vision_info = staticmethod(_load_pictures)


class _KimiMediaProcessor:
    def __init__(self) -> None:
        self.media_proc_cfg = dict(
            patch_size=_PATCH_PIXELS,
            merge_kernel_size=_MERGED_PATCHES,
            in_patch_limit=_MAX_PATCHES,
            patch_limit_on_one_side=_MAX_PATCHES,
            image_mean=_MEAN,
            image_std=_DEVIATION,
        )

    def preprocess(self, medias, return_tensors):
        """SGLang has the same steps for the frames of a video."""
        patches, grids, table = [], [], kimi_k3.normalization_lut(_MEAN, _DEVIATION)
        for picture in (media["image"].convert("RGB") for media in medias):
            size = kimi_k3.navit_resize_config(*picture.size, _PATCH_PIXELS, _MERGED_PATCHES, *[_MAX_PATCHES] * 2, None)
            patches.append(
                kimi_k3._host_preprocess_frames(np.array([picture]), size, lut=table, patch_size=_PATCH_PIXELS)
            )
            grids.append(kimi_k3._grid_thw_from_resize_config(size, _PATCH_PIXELS))
        return {"pixel_values": torch.cat(patches), "grid_thws": torch.tensor(grids)}


def _load_pictures(conversations):
    """Returns the pictures, the videos and the audio clips."""
    (conversation,) = conversations
    return [load_image(part["image_url"]["url"], False)[0] for part in conversation["content"]], None, None
