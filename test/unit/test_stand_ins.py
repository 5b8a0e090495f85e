"""A stand-in for a CUDA kernel fails loudly when the function that it stands for changes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kevlar_testing.stand_ins import patching
from kevlar_testing.stand_ins.patching import StaleStandInError


def kernel(x):
    return x + 1 if x.is_cuda else None


def with_another_signature(x, scale):
    return x + 1 if x.is_cuda else None


def with_another_body(x):
    return x + 2 if x.is_cuda else None


@pytest.fixture(autouse=True)
def recorded(monkeypatch, tmp_path):
    """Only `kernel` has a fingerprint."""
    monkeypatch.setattr(patching, "FINGERPRINTS", tmp_path / "fingerprints.json")
    patching.FINGERPRINTS.write_text("{}")
    monkeypatch.setenv(patching.RECORD, "1")
    patching.pin(kernel)
    monkeypatch.delenv(patching.RECORD)


def test_an_unchanged_function_is_replaced():
    owner = SimpleNamespace(kernel=kernel)
    patching.replace(owner, kernel=abs)
    assert owner.kernel is abs


@pytest.mark.parametrize("changed", [with_another_signature, with_another_body])
def test_a_changed_function_is_named_and_not_replaced(monkeypatch, changed):
    monkeypatch.setattr(changed, "__qualname__", "kernel")
    owner = SimpleNamespace(kernel=changed)
    with pytest.raises(StaleStandInError, match="kernel has changed"):
        patching.replace(owner, kernel=abs)
    assert owner.kernel is changed


def test_a_missing_attribute_or_expression_is_an_error():
    with pytest.raises(StaleStandInError, match="has no _is_xpu"):
        patching.assign(patching, _is_xpu=True)
    with pytest.raises(StaleStandInError, match="no longer contains"):
        patching.rewrite(kernel, {"x.is_xpu": "True"})
