"""The package as it was at an earlier commit, for tests of upgrades."""

import subprocess
from pathlib import Path

from kevlar_testing.paths import REPOSITORY


def export_source(commit: str, directory: Path) -> Path:
    """Returns the folder for PYTHONPATH."""
    archive = subprocess.run(["git", "archive", commit, "python"], cwd=REPOSITORY, capture_output=True, check=True)
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)
    return directory / "python"
