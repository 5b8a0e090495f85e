"""Stand-in processes join a trainer's process group on behalf of the ranks."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import socket
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kevlar_testing.ports import free_port
from sglang_cpu import torchvision_shim
from sglang_kevlar.runtime.processes.linux import ProcessHandle

torchvision_shim.install()

from sglang.srt.utils import init_custom_process_group  # noqa: E402

from kevlar_testing.event_loops import run_with_io  # noqa: E402
from sglang_kevlar.config.plan import Paths  # noqa: E402
from sglang_kevlar.runtime.processes.process import recorded  # noqa: E402
from sglang_kevlar.weights import trainer_groups  # noqa: E402
from sglang_kevlar.weights.rank.trainer_tensors import TensorPlaces  # noqa: E402
from sglang_kevlar.weights.trainer_groups import ProcessGroups  # noqa: E402
from sglang_kevlar.weights.trainer_protocol import Broadcast  # noqa: E402

pytestmark = pytest.mark.gate

NAME = "slime-pp_0/odd name"
TENSORS = [torch.rand(4, 5), torch.arange(7), torch.rand(3).bfloat16(), torch.rand(0, 2), torch.rand(())]


def update(tensors: list[torch.Tensor], load_format: str | None = None) -> Any:
    dtypes, shapes = [str(each.dtype).removeprefix("torch.") for each in tensors], [list(t.shape) for t in tensors]
    names = [str(number) for number in range(len(tensors))]
    return SimpleNamespace(names=names, dtypes=dtypes, shapes=shapes, group_name=NAME, load_format=load_format)


def test_broadcast_stays_available_until_the_ranks_have_read_it(tmp_path: Path, monkeypatch: Any) -> None:
    paths = Paths(str(tmp_path))

    def received(request: Any) -> list[torch.Tensor]:
        places = TensorPlaces(Broadcast.of(request.names, request.dtypes, request.shapes, request.load_format))
        return places.tensors(places.map(paths.received(NAME), mmap.ACCESS_COPY))

    groups, place = ProcessGroups(paths, 20), {"world_size": 3, "backend": "gloo"}

    def join(name: str, port: int) -> asyncio.Task[str | None]:
        order = SimpleNamespace(master_address="127.0.0.1", master_port=port, rank_offset=1, **place, group_name=name)
        return asyncio.create_task(groups.join(order, 2, []))

    async def meet(name: str) -> tuple[str | None, list[Any]]:
        """Join from both sides. Returns the members' error, if any, and the trainer's process group."""
        joining = join(name, port := free_port())
        await asyncio.wait([joining], timeout=0.5)
        if joining.done():
            return await joining, []
        at = {"init_method": f"tcp://127.0.0.1:{port}", "timeout": timedelta(seconds=20)}
        trainer = [await asyncio.to_thread(init_custom_process_group, rank=0, **at, **place, group_name=name)]
        return await joining, trainer

    async def script() -> None:
        with socket.create_server(("127.0.0.1", 0)) as hangs:  # the trainer is then started again
            waiting = join(NAME, hangs.getsockname()[1])
            await asyncio.to_thread(hangs.accept)
            refused, trainer = await meet(NAME)
        assert "killed by SIGKILL" in str(await waiting)
        assert refused is None and groups.has(NAME)

        async def send(request: Any, sent: list[torch.Tensor]) -> str | None:
            works = [trainer[0].broadcast(each, 0) for each in sent]
            async with groups.received(request) as reason:
                if reason is None:
                    assert all(map(torch.equal, received(request), TENSORS[: len(request.names)]))
            for work in works:
                work.wait()
            return reason

        assert await send(update(TENSORS), TENSORS) is None
        flat = torch.cat([each.flatten().view(torch.uint8) for each in TENSORS[:2]])
        assert await send(update(TENSORS[:2], "flattened_bucket"), [flat]) is None
        unknown = update(TENSORS)
        unknown.dtypes[1] = "nonsense"
        assert "no tensor of type nonsense" in str(await send(unknown, []))
        assert not os.path.exists(paths.received(NAME))
        assert await send(update(TENSORS), TENSORS) is None

        monkeypatch.setattr(trainer_groups, "MAX_PROCESS_GROUPS", 1)
        assert "/destroy_weights_update_group" in str((await meet("another"))[0])
        (members,) = recorded(paths.processes)
        torch.distributed.destroy_process_group(trainer.pop())  # as when the trainer crashes
        assert "create the process group again" in str(await send(update(TENSORS), []))
        assert groups.has(NAME)  # the trainer may still ask to destroy the process group
        with contextlib.suppress(ProcessLookupError):
            ProcessHandle(members.pid).wait(20)
        refused, trainer = await meet("another")  # the trainer has restarted, under a new name
        assert refused is None and not groups.has(NAME)
        await groups.leave("another")
        assert not groups.has("another") and not recorded(paths.processes)

    try:
        run_with_io(script())
    finally:
        for name in (NAME, "another"):
            run_with_io(groups.leave(name))
