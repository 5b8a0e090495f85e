"""The algorithms of speculative decoding, and their flags."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

CHAIN = {"speculative_num_steps": 3, "speculative_eagle_topk": 1, "speculative_num_draft_tokens": 4}
TREE = {"speculative_num_steps": 3, "speculative_eagle_topk": 4, "speculative_num_draft_tokens": 8}


class Algorithm(NamedTuple):
    flags: dict[str, Any]
    draft: str | None = None
    target: str = "llama-f32"


ALGORITHMS = {
    "EAGLE": Algorithm(CHAIN, "eagle-f32"),
    "NGRAM": Algorithm({"speculative_num_draft_tokens": 8}),
    "EAGLE tree": Algorithm(TREE, "eagle-f32"),
    "EAGLE3": Algorithm(CHAIN, "eagle3-f32"),
    "STANDALONE": Algorithm(CHAIN, "draft-f32"),
    "NEXTN": Algorithm(CHAIN, target="mtp-f32"),
    "NGRAM MLA": Algorithm({"speculative_num_draft_tokens": 8}, target="mtp-f32"),
}


def flags_of(models: Path, name: str) -> dict[str, Any]:
    algorithm = ALGORITHMS[name]
    flags = {"speculative_algorithm": name.split()[0], **algorithm.flags}
    if algorithm.draft is not None:
        flags["speculative_draft_model_path"] = str(models / algorithm.draft)
    return flags


def command_line(models: Path, name: str) -> list[str]:
    return [
        word for flag, value in flags_of(models, name).items() for word in (f"--{flag.replace('_', '-')}", str(value))
    ]
