"""SGLang's frontend language on our Engine, through a group crash."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("programs") / "language_on_engine.py"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_programs_on_an_engine_survive_a_group_crash(models: Path) -> None:
    from kevlar_testing.clients.language_programs import PROGRAMS

    command = [sys.executable, str(PROGRAM), str(models / "llama-f32")]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    result = subprocess.run(command, capture_output=True, text=True, timeout=580, env=environment)
    assert result.returncode == 0, result.stdout + result.stderr[-4000:]
    *names, refused, end = result.stdout.splitlines()
    assert names == list(PROGRAMS) and refused.startswith("refused:") and end == "end"
