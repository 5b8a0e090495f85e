"""Small disks that a test can fill. Only the test's own processes see them."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest


def with_small_disk(place: Path | str, kib: int) -> list[str]:
    """A command prefix that mounts a disk of this size at ``place``. Skips the test if mounting is not possible."""
    front = ["unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size={kib}k none "{place}" && exec "$@"', "sh"]
    try:
        why_not = subprocess.run([*front, "true"], capture_output=True, text=True, timeout=60).stderr
    except OSError as error:
        why_not = str(error)
    if why_not:
        pytest.skip(f"no test can have a disk of its own here: {why_not}")
    return front
