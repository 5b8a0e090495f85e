"""Weights in persistent host memory, shared by the same rank of all groups (`weights.rank.persistent_host`)."""

from __future__ import annotations

import fcntl
import os
import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from sglang_kevlar.weights.rank import persistent_host
from sglang_kevlar.weights.rank.persistent_host import SharedWeights

pytestmark = pytest.mark.gate


class Model(torch.nn.Module):
    def __init__(self, value: float, layers: int = 2) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(300, 400) for _ in range(layers))
        for layer in self.layers:
            layer.weight.data.fill_(value)
            layer.bias.data.fill_(value)
        self.layers[-1].weight = self.layers[0].weight  # tied
        self.computed = self.layers[0].weight.data[10:20]  # a part of a parameter, as a plain attribute
        self.register_buffer("table", torch.arange(5.0), persistent=False)

    def values(self) -> set[float]:
        found = [*self.parameters(), self.computed]
        return {float(value) for tensor in found for value in (tensor.min(), tensor.max())}


@pytest.fixture
def path(tmp_path: Path) -> str:
    (tmp_path / "weights").touch()
    return str(tmp_path / "weights")


def take(path: str, value: float = 7.0, owner: str = "files", layers: int = 2) -> tuple[Any, bool]:
    """Load the model as a rank would whose files contain this value."""
    loaded, there = SharedWeights(path, 0.1).take(
        owner,
        lambda: SimpleNamespace(model=Model(value, layers)),
        lambda: SimpleNamespace(model=Model(0.0, layers)),
    )
    return loaded.model, there


def test_next_rank_maps_the_weights_without_loading(path: str) -> None:
    first, there = take(path)
    assert not there and first.values() == {7.0}
    second, there = take(path, value=8.0)
    assert there and second.values() == {7.0} and second.table.tolist() == list(range(5))
    assert second.layers[0].weight is second.layers[1].weight


def test_weight_changes_of_one_rank_are_private(path: str) -> None:
    first, _ = take(path)
    second, _ = take(path)
    second.layers[0].weight.data.fill_(1.0)
    assert second.computed.tolist() == [[1.0] * 300] * 10
    assert first.values() == take(path)[0].values() == {7.0}


@pytest.mark.parametrize(
    ("given", "said"), [({"owner": "other files"}, "have changed"), ({"layers": 3}, "layout differs")]
)
def test_different_model_gets_private_memory(
    path: str, caplog: pytest.LogCaptureFixture, given: dict[str, Any], said: str
) -> None:
    first, _ = take(path)
    other, there = take(path, value=8.0, **given)
    assert not there and other.values() == {8.0} and first.values() == {7.0}
    assert said in caplog.text


def test_next_rank_writes_the_weights_after_a_crash_during_the_write(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    child = os.fork()
    if not child:
        torch.set_num_threads(1)  # a fork has none of its parent's threads
        write = persistent_host._write

        def die_in_the_middle(file: int, begin: int, storage: torch.UntypedStorage) -> None:
            write(file, begin, storage)
            os.kill(os.getpid(), signal.SIGKILL)

        monkeypatch.setattr(persistent_host, "_write", die_in_the_middle)
        take(path, value=3.0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    assert take(path)[0].values() == {7.0}
    second, there = take(path, value=8.0)
    assert there and second.values() == {7.0}


def test_out_of_memory_never_lets_another_rank_overwrite_mapped_weights(
    path: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    write, written = persistent_host._write, []

    def full(file: int, begin: int, storage: torch.UntypedStorage) -> None:
        written.append(begin)
        if len(written) == 2:
            raise OSError("no memory")
        write(file, begin, storage)

    with monkeypatch.context() as patched:
        patched.setattr(persistent_host, "_write", full)
        first, _ = take(path)
    assert first.values() == {7.0} and "no memory" in caplog.text
    second, there = take(path, value=8.0)
    assert not there and second.values() == {8.0} and first.values() == {7.0}


def test_rank_loads_a_private_copy_after_the_lock_timeout(path: str, caplog: pytest.LogCaptureFixture) -> None:
    with open(path) as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        model, there = take(path)
    assert not there and model.values() == {7.0} and "takes too long" in caplog.text
    assert not take(path)[1] and take(path)[1]
