"""Helpers for the model generators: random weight tensors, and the files of a model's folder."""

from __future__ import annotations

import hashlib
import json
import math
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Any

from make_tokenizer import MODEL_DIR, TOKENIZER_FILES

# Where all models are there already, nobody has to wait for torch.
if TYPE_CHECKING:
    import torch


def random_tensor(name: str, shape: tuple[int, ...], seed: int, gain: float) -> torch.Tensor:
    """A float32 tensor that depends on ``name``, ``shape``, ``seed`` and ``gain``, and on nothing else."""
    import torch

    digest = hashlib.sha256(f"{seed}:{name}".encode()).digest()
    generator = torch.Generator().manual_seed(int.from_bytes(digest[:8], "little") >> 1)
    return torch.randn(shape, generator=generator) * (gain / math.sqrt(shape[-1]))


def save_tensors(tensors: dict[str, torch.Tensor], dtype: str, file: Path) -> None:
    import torch
    from safetensors.torch import save_file

    save_file(
        {name: tensor.to(getattr(torch, dtype)) for name, tensor in tensors.items()}, file, metadata={"format": "pt"}
    )


def write_json(file: Path, content: dict[str, Any]) -> None:
    file.write_text(json.dumps(content, indent=2) + "\n", "utf-8")


def copy_tokenizer(out: Path) -> None:
    for name in TOKENIZER_FILES:
        shutil.copyfile(MODEL_DIR / name, out / name)
