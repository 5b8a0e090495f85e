from __future__ import annotations

import os
from pathlib import Path

import pytest

from kevlar_testing.install.environments import build_wheel


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """KEVLAR_WHEEL names a wheel to test, such as that of a release, instead of one that is built here."""
    if given := os.environ.get("KEVLAR_WHEEL"):
        return Path(given)
    return build_wheel(tmp_path_factory.mktemp("wheel"))
