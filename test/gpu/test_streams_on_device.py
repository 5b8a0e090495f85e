"""Work queued on the CUDA stream of the forward passes runs much later, and must still find its inputs intact.

Meanwhile the scheduler's own stream immediately reuses any memory that the scheduler has released.
"""

from __future__ import annotations

import threading
from array import array
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()


from kevlar_testing.gpu.cuda_streams import PASS, SLOTS, TOKENS, World  # noqa: E402
from sglang_kevlar.kv.replication.blocks import pack  # noqa: E402
from sglang_kevlar.worker.forced_decode import ForcedDecode  # noqa: E402


class Request:
    def __init__(self, delivered: int) -> None:
        self.origin_input_ids, self.output_ids = array("q", range(8)), array("q", range(100, 100 + delivered))


@pytest.fixture
def world() -> World:
    return World()


@pytest.mark.gpu(1)
def test_rows_are_read_from_the_requested_slots(world: World) -> None:
    wanted = list(range(1, TOKENS + 1))
    expected = world.held(wanted)
    with torch.cuda.stream(world.schedule):
        slots = torch.tensor(wanted, device=world.device)
        world.begin_pass()
        staged = world.rows.read(slots)
        del slots
        world.go_on()
    assert staged is not None
    runs = staged.read(0, TOKENS)
    got = [part for run in runs for part in run]
    for ours, theirs in zip(got, expected, strict=True):
        assert np.array_equal(ours, theirs.view(torch.uint8).reshape(TOKENS, -1).numpy())


@pytest.mark.gpu(1)
def test_rows_are_written_to_the_requested_slots(world: World) -> None:
    """The scheduler's next operations must also see the written rows."""
    source, target = list(range(1, TOKENS + 1)), list(range(TOKENS + 1, 2 * TOKENS + 1))
    staged = world.rows.read(torch.tensor(source, device=world.device))
    assert staged is not None
    blocks = np.zeros((TOKENS // 16, 16 * world.rows.token_bytes), dtype=np.uint8)
    pack(staged.read(0, TOKENS), 16, blocks)
    untouched = list(range(2 * TOKENS + 1, SLOTS))
    before = world.held(untouched)
    with torch.cuda.stream(world.schedule):
        slots = torch.tensor(target, device=world.device)
        world.begin_pass()
        world.rows.write(slots, blocks, 0)
        blocks[:] = 0
        del slots
        world.go_on()
        assert world.forward.query()
    torch.cuda.synchronize()
    for ours, theirs in zip(world.held(target), world.held(source), strict=True):
        assert torch.equal(ours, theirs)
    for now, then in zip(world.held(untouched), before, strict=True):
        assert torch.equal(now, then)


@pytest.mark.gpu(1)
def test_delivered_tokens_are_forced_despite_a_slow_forward_pass(world: World) -> None:
    def forward(batch: Any) -> Any:
        torch.cuda._sleep(PASS)
        return SimpleNamespace(next_token_ids=torch.full((len(batch.reqs),), 7, dtype=torch.int32, device=world.device))

    worker = SimpleNamespace(forward_batch_generation=forward, model_runner=SimpleNamespace(sampler=SimpleNamespace()))
    forced = ForcedDecode(worker)
    requests = [Request(0), Request(6), Request(6)]
    for request in requests[1:]:
        forced.begin(request, 3)  # type: ignore[arg-type]
    batch: Any = SimpleNamespace(reqs=requests, seq_lens_cpu=torch.tensor([8, 11, 12]), device="cuda")
    with torch.cuda.stream(world.schedule):
        with forced.in_step(batch), torch.cuda.stream(world.forward):
            result = worker.forward_batch_generation(batch)
        world.go_on()
    torch.cuda.synchronize()
    assert result.next_token_ids.tolist() == [7, 103, 104]


@pytest.mark.gpu(2)
def test_waiting_for_a_copy_uses_the_device_of_the_copy() -> None:
    world = World(device=1)
    staged = world.rows.read(torch.tensor([1, 2], device=world.device))
    assert staged is not None
    seen: list[int] = []

    def wait() -> None:
        staged.read(0, 2)
        seen.append(torch.cuda.current_device())

    thread = threading.Thread(target=wait)
    thread.start()
    thread.join()
    torch.cuda.set_device(0)
    assert seen == [1]
