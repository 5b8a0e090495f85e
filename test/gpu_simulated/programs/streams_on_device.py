"""Runs the GPU tests of CUDA streams unchanged, plus checks that are deterministic only on a simulated GPU."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

GPU_TESTS = Path(__file__).parents[2] / "gpu"


@pytest.mark.gpu(1)
def test_a_pass_does_not_wait_until_copies_are_on_the_host() -> None:
    from kevlar_testing.gpu.cuda_streams import World

    world = World()
    staged = world.rows.read(torch.tensor([1, 2], device=world.device))
    assert staged is not None
    world.forward.synchronize()
    assert not staged._arrived.query()


@pytest.mark.gpu(1)
def test_waiting_for_a_copy_uses_a_blocking_event() -> None:
    from kevlar_testing.gpu.cuda_streams import World

    staged = World().rows.read(torch.tensor([1, 2], device="cuda"))
    assert staged is not None
    assert staged._arrived.blocking


def main() -> None:
    # Without conftest.py, which skips these tests if there is no GPU.
    options = ["--noconftest", "-p", "no:xdist", "-p", "no:cacheprovider", "-m", "gpu"]
    status = pytest.main([*options, str(GPU_TESTS / "test_streams_on_device.py"), __file__])
    print(json.dumps({"status": int(status)}))
