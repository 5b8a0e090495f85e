"""Reading a pickle runs the code in it: docs/guides/security.md lists the only places that may do so."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

pytestmark = pytest.mark.gate

ROOT = Path(__file__).parents[2] / "python"
READERS = {
    "sglang_kevlar/weights/update_log.py",  # changes.pickle and changes.pickle.corpora, from the previous frontend
    "sglang_kevlar/rollouts/verl_replica.py",  # weights that verl's own ranks sent to each other
    "sglang_kevlar/upstream/saved_args.py",  # server_args.pickle, written by the launcher
    "sglang_kevlar/upstream/adapter/dumps_api.py",  # finished requests, which SGLang has pickled in this process
    # the two ends of a socket in the private run directory
    "sglang_kevlar/kv/replication/store_client.py",
    "sglang_kevlar/kv/replication/store_process.py",
}


def reads_pickles(file: Path) -> bool:
    calls = (node.func for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Call))
    return any(ast.unparse(call) in ("pickle.load", "pickle.loads", "pickle.Unpickler") for call in calls)


def test_only_the_documented_modules_unpickle() -> None:
    assert {str(file.relative_to(ROOT)) for file in ROOT.rglob("*.py") if reads_pickles(file)} == READERS
