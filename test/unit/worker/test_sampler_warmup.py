"""A rank compiles FlashInfer's sampler before it is ready. FlashInfer is a stand-in here: it needs a GPU."""

from __future__ import annotations

import sys
from unittest.mock import Mock

import pytest

from sglang_kevlar.worker.sampler_warmup import compile_sampler


@pytest.fixture
def build(monkeypatch):
    sampling = Mock(spec=["get_sampling_module"])
    monkeypatch.setitem(sys.modules, "flashinfer", Mock(sampling=sampling))
    monkeypatch.setitem(sys.modules, "flashinfer.sampling", sampling)
    return sampling.get_sampling_module


@pytest.mark.parametrize(
    ("device", "backend", "builds"), [("cuda", "flashinfer", 1), ("cuda", "pytorch", 0), ("cpu", "flashinfer", 0)]
)
def test_only_the_sampler_in_use_is_compiled(build, device, backend, builds):
    compile_sampler(device, backend)
    assert build.call_count == builds


def test_a_rank_starts_although_the_compiler_fails(build, caplog):
    build.side_effect = RuntimeError("Ninja build failed")
    compile_sampler("cuda", "flashinfer")
    assert "Ninja build failed" in caplog.text
