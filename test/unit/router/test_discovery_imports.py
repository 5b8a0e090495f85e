"""Worker discovery and the worker table work in a router that has neither SGLang nor torch installed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = Path(__file__).parents[1] / "programs" / "import_discovery.py"


def test_discovery_imports_without_sglang_and_torch() -> None:
    done = subprocess.run([sys.executable, PROGRAM], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
