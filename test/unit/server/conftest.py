from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest


@pytest.fixture
def manager(models: Path, tmp_path: Path) -> Any:
    from kevlar_testing.fakes.tokenizer_manager import manager_of  # the quick tier cannot import SGLang

    return manager_of(models / "llama-f32", tmp_path)
