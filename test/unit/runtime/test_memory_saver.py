"""Ranks get the variables that SGLang sets while it starts a scheduler with --enable-memory-saver."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest import mock

import pytest

from sglang_cpu import torchvision_shim
from sglang_kevlar.runtime.launcher import prepare

torchvision_shim.install()

from sglang.srt.utils import torch_memory_saver_adapter as adapter  # noqa: E402


def test_ld_preload_is_captured_for_the_ranks_and_not_left_in_this_process(monkeypatch):
    # The real package needs CUDA.
    package = SimpleNamespace(configure_subprocess=lambda: mock.patch.dict(os.environ, LD_PRELOAD="saver.so"))
    monkeypatch.setattr(adapter, "torch_memory_saver", package, raising=False)
    monkeypatch.setattr(adapter, "import_error", None)
    assert prepare._memory_saver_environment() == {"LD_PRELOAD": "saver.so"}
    assert os.environ.get("LD_PRELOAD") != "saver.so"


def test_a_missing_package_stops_the_start_with_the_reason(monkeypatch):
    monkeypatch.setattr(adapter, "import_error", ImportError("No module named 'torch_memory_saver'"))
    with pytest.raises(prepare.LaunchRefusedError, match=r"--enable-memory-saver: .*No module named"):
        prepare._memory_saver_environment()
