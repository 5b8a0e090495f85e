"""LoRA adapters that give different responses, and the calls that load and unload them."""

from __future__ import annotations

import shutil
from pathlib import Path

import httpx
import torch
from safetensors.torch import load_file, save_file

#: for a server that loads adapters like those of `trained` at run time
LORA_FLAGS = ("--enable-lora", "--max-lora-rank", "8", "--lora-target-modules", "q_proj", "k_proj", "v_proj", "o_proj")


def trained(models: Path, folder: Path, seed: int) -> Path:
    """Write a random adapter for the tiny Llama into ``folder``, and return that. Equal seeds give equal files."""
    shutil.copytree(models / "lora", folder, dirs_exist_ok=True)
    file, generator = folder / "adapter_model.safetensors", torch.Generator().manual_seed(seed)
    tensors = sorted(load_file(file).items())
    save_file({name: torch.randn(each.shape, generator=generator) * each.std() for name, each in tensors}, file)
    return folder


def load(url: str, name: str, folder: Path) -> httpx.Response:
    return httpx.post(f"{url}/load_lora_adapter", json={"lora_name": name, "lora_path": str(folder)}, timeout=180)


def unload(url: str, name: str) -> httpx.Response:
    return httpx.post(f"{url}/unload_lora_adapter", json={"lora_name": name}, timeout=180)
