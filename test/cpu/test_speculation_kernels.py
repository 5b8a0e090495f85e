"""Draft trees on a CPU match those of SGLang's GPU kernels."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.gate


def test_draft_trees_and_slots_match_the_gpu_kernels() -> None:
    program = Path(__file__).with_name("programs") / "interpreted_kernels.py"
    environment = os.environ | {"TRITON_INTERPRET": "1", "SGLANG_KEVLAR": ""}
    ended = subprocess.run([sys.executable, program], env=environment, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 0, ended.stderr
