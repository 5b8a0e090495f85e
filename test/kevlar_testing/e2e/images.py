"""Generated images, and requests that contain them."""

from __future__ import annotations

import base64
import io
from typing import Any

import numpy as np
from PIL import Image

from kevlar_testing.e2e.cases import Case, native

IMAGE = "<|vision_start|><|image_pad|><|vision_end|>"


def png(width: int, height: int, seed: int | None = None) -> bytes:
    """Noise, or without a ``seed`` one colour."""
    if seed is None:
        picture = Image.new("RGB", (width, height), (200, 10, 10))
    else:
        noise = np.random.default_rng(seed).integers(0, 255, (height, width, 3), dtype=np.uint8)
        picture = Image.fromarray(noise)
    file = io.BytesIO()
    picture.save(file, "PNG")
    return file.getvalue()


def url_of(image: bytes) -> str:
    return "data:image/png;base64," + base64.b64encode(image).decode()


def about(*images: bytes, tokens: int = 60, **fields: Any) -> Case:
    prompt = f"<|im_start|>user\n{IMAGE * len(images)}What is it?<|im_end|>\n<|im_start|>assistant\n"
    sampling = {"max_new_tokens": tokens, **fields.pop("sampling", {})}
    if images:
        fields["image_data"] = [url_of(image) for image in images]
    return native("image", prompt=prompt, sampling=sampling, **fields)
