"""Runs the preparation of a launch for many command lines."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

import msgspec

from kevlar_testing import warm
from kevlar_testing.paths import UNIT_PROGRAMS
from sglang_kevlar.config.plan import LaunchPlan, Paths

CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "num_hidden_layers": 2,
    "vocab_size": 512,
    "max_position_embeddings": 2048,
    "torch_dtype": "float32",
}
FORKS = UNIT_PROGRAMS / "prepare_in_forks.py"


class Done(NamedTuple):
    directory: Path
    status: int
    stderr: str

    @property
    def plan(self) -> LaunchPlan:
        assert self.status == 0, self.stderr
        with open(Paths(str(self.directory)).plan, "rb") as file:
            return msgspec.json.decode(file.read(), type=LaunchPlan)


def outcomes(top: Path, cases: dict[str, tuple[list[str], int | None]]) -> dict[str, Done]:
    """The outcome of `runtime.launcher.prepare` for each case: a command line, and the host's number of GPUs."""
    calls = []
    for name, (argv, gpus) in cases.items():
        (top / name).mkdir()
        calls.append((str(top / name), ["--run-dir", str(top / name), "--launch-id", "abc", *argv], gpus))
    forks = warm.program(FORKS, json.dumps(calls))
    statuses = [int(line) for line in forks.stdout.split()]
    assert len(statuses) == len(cases), forks.stderr
    return {
        name: Done(top / name, status, (top / name / "stderr").read_text())
        for name, status in zip(cases, statuses, strict=True)
    }
