"""Lists the tests of all tiers."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from kevlar_testing.tiers.markers import TieredTest


def collect_all(root: Path) -> list[TieredTest]:
    """Collects in another pytest process, which takes half a minute."""
    with tempfile.NamedTemporaryFile() as listing:
        command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", "-m", "", f"--list-tiers={listing.name}"]
        done = subprocess.run(command, cwd=root, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"pytest cannot collect the tests:\n{done.stdout[-5000:]}{done.stderr[-5000:]}")
        return [TieredTest(*fields) for fields in json.load(listing)]
