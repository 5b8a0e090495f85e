"""Edits of a tiny model's folder, as a trainer or a new release makes them."""

from __future__ import annotations

import json
from pathlib import Path

from safetensors.torch import load_file, save_file


def fine_tune(folder: Path) -> None:
    """Change one tensor slightly. The size of the file stays the same."""
    tensors = {name: tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}
    tensors["model.layers.0.self_attn.v_proj.weight"] *= 1.02
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})


def edit_json(file: Path, **settings: object) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))


def swap_tokens(folder: Path) -> None:
    """Give the ordinary tokens each other's ids, so that the same ids are another text."""
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    vocabulary, added = tokenizer["model"]["vocab"], {token["content"] for token in tokenizer["added_tokens"]}
    tokens = [token for token in vocabulary if token not in added]
    vocabulary |= dict(zip(tokens, [vocabulary[token] for token in reversed(tokens)], strict=True))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
