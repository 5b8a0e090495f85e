"""Runs a scenario of `sglang_kevlar.chaos` against a server under test."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from kevlar_testing.e2e.server import Server


def run_chaos(server: Server, scenario: str, out: Path, *arguments: str, timeout: float) -> dict[str, Any]:
    """The verdict of a chaos run. Fails with the run's output unless all checks have passed."""
    command = [sys.executable, "-m", "sglang_kevlar.chaos", scenario, "--url", server.url, "--out", str(out)]
    ended = subprocess.run([*command, *arguments], capture_output=True, text=True, timeout=timeout)
    said = "\n".join([*ended.stdout.splitlines()[-60:], ended.stderr])
    assert ended.returncode == 0, f"{server.log_end()}\n{said}"  # truncated output keeps its end
    return json.loads((out / "verdict.json").read_text())
