"""Gives a rank new communicators in each epoch, while its model stays loaded.

Communicators are upstream's process groups, through which ranks exchange tensors. Upstream creates them once in a
process, before the model, because layers ask them which shard of the weights they hold. That depends only on the rank's
number. So we load the weights with stand-ins, which know their members but cannot send anything (`unbound`). In each
epoch, upstream's own code creates real communicators, and `rebind` puts them into the model in place of the earlier
ones.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from sglang.srt.distributed import bootstrap, parallel_state
from sglang.srt.distributed.parallel_state import GroupCoordinator
from sglang.srt.runtime_context import reset_context

from sglang_kevlar.reform.device_aborts import DeviceAborts, Group

#: seconds that NCCL has to give up its communicators, after all CUDA graphs that contain them are gone
ABORT_WITHIN = 8.0
_BACKEND = "kevlar_unbound"


_aborts = DeviceAborts()


class _Silent(dist.ProcessGroup):
    """A process group of torch that cannot reach its members. Every collective operation raises an error."""

    def getBackendName(self) -> str:
        return _BACKEND


class _UnboundCoordinator(GroupCoordinator):  # type: ignore[misc]
    """Upstream's process group with silent groups of torch."""

    def __init__(
        self, group_ranks: list[list[int]], local_rank: int, *_: Any, group_name: str | None = None, **__: Any
    ) -> None:
        self.rank = dist.get_rank()
        self.ranks = next(ranks for ranks in group_ranks if self.rank in ranks)
        self.rank_in_group = self.ranks.index(self.rank)
        self.world_size = len(self.ranks)
        self.local_rank = local_rank
        self.unique_name = f"{group_name}:unbound"
        self.device = torch.device("cuda", local_rank) if torch.cuda.is_available() else torch.device("cpu")
        self.device_module = torch.get_device_module(self.device)
        self._fi_workspace_hint: str | None = None
        # Ranks share the work of --weight-loader-prefetch-checkpoints by this. 0: torchrun has not started them.
        self.local_size = int(os.environ.get("LOCAL_SIZE") or 0)
        self.pynccl_comm = self.ca_comm = self.pymscclpp_comm = self.mq_broadcaster = None
        self.qr_comm = self.pcie_ipc_comm = self.torch_symm_mem_comm = None
        # Each is an object of its own, so that `rebind` can tell by what to replace it. The world's is torch's real
        # object, because upstream asks for its backend.
        world = group_name == "world"
        self.device_group: Any = dist.group.WORLD if world else _Silent(self.rank_in_group, self.world_size)
        self.cpu_group: Any = _Silent(self.rank_in_group, self.world_size)

    def destroy(self) -> None:
        self.device_group = self.cpu_group = None


@contextmanager
def unbound(rank: int, ranks: int) -> Iterator[None]:
    """Inside this context, upstream creates process groups that know their members but cannot send anything."""
    if _BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(
            _BACKEND, lambda _store, rank, size, _timeout: _Silent(rank, size), devices=["cpu", "cuda"]
        )
    dist.init_process_group(_BACKEND, store=dist.HashStore(), rank=rank, world_size=ranks)
    coordinator, measure = parallel_state.GroupCoordinator, bootstrap.measure_pre_model_load_memory
    parallel_state.GroupCoordinator = _UnboundCoordinator
    # This measures the free memory of all ranks, which are not there yet. It is measured again when they are.
    bootstrap.measure_pre_model_load_memory = lambda **_: 0.0
    try:
        yield
    finally:
        parallel_state.GroupCoordinator, bootstrap.measure_pre_model_load_memory = coordinator, measure


def groups() -> dict[str, Group]:
    """Upstream's groups by the names of their variables."""
    found = {name: each for name, each in vars(parallel_state).items() if isinstance(each, GroupCoordinator)}
    return {name: Group(each, each.device_group, each.cpu_group) for name, each in found.items()}


def give_up() -> None:
    """End all waiting on the device for other ranks. Any thread may call this, and `release` has to follow."""
    _aborts.begin(groups().values())


def release() -> None:
    """Leave all process groups, and clear upstream's global state: settings, buffers, expert locations.

    The other ranks notice that this one has left when gloo closes its connections, which happens when the last
    reference to a group is gone. This must not wait until `finish`, which waits for NCCL, which may wait for those
    ranks.
    """
    give_up()
    if torch.cuda.is_initialized():
        # Wait for the device, so that nothing uses pools or graphs when they are freed. If the device has faulted, this
        # raises an error.
        torch.cuda.synchronize()
    for group in groups().values():
        # Without this, `destroy` would wait for all ranks of an NCCL group, or fail because it was aborted.
        group.coordinator.device_group = None
        group.coordinator.destroy()
    parallel_state.destroy_model_parallel()
    reset_context()


def finish() -> None:
    """Complete `release`, after all CUDA graphs that contain the communicators are gone. Raises RuntimeError."""
    _aborts.finish(ABORT_WITHIN)
    parallel_state.abort_distributed_environment()  # NCCL's part is aborted already; this is for torch's own state
    parallel_state.destroy_distributed_environment()
    # Free the memory of the last epoch's pools, or it would count as used when the next ones are sized.
    torch.cuda.empty_cache()


def unbind(model: torch.nn.Module, former: dict[str, Group]) -> dict[str, Group]:
    """Remove all references to the process groups ``former`` from the model.

    Returns the placeholders that the model has instead, which are the ``former`` of the next `rebind`.
    """
    stand_ins = {id(each): object() for group in former.values() for each in group}
    nothing = {name: Group(*(stand_ins[id(each)] for each in group)) for name, group in former.items()}
    rebind(model, former, nothing)
    return nothing


def rebind(model: torch.nn.Module, former: dict[str, Group], now: dict[str, Group]) -> None:
    """Replace each process group of ``former`` in the model by the one of the same name in ``now``.

    Raises RuntimeError if one is missing.
    """
    if missing := former.keys() - now.keys():
        raise RuntimeError(f"these process groups do not exist any more: {', '.join(sorted(missing))}")
    replacement = {
        id(old): new
        for name, group in former.items()
        for old, new in zip(group, now[name], strict=True)
        if old is not None
    }
    seen: set[int] = set()
    left: list[Any] = [model]
    while left:
        holder = left.pop()
        if id(holder) in seen:
            continue
        seen.add(id(holder))
        items = holder.items() if isinstance(holder, dict) else enumerate(holder) if isinstance(holder, list) else None
        if items is None:
            left.append(vars(holder))
            continue
        for key, value in list(items):
            if id(value) in replacement:
                holder[key] = replacement[id(value)]
            elif isinstance(value, tuple) and any(id(each) in replacement for each in value):
                holder[key] = tuple(replacement.get(id(each), each) for each in value)
            elif isinstance(value, (dict, list)) or _may_hold(value):
                left.append(value)


def _may_hold(value: object) -> bool:
    ours = isinstance(value, torch.nn.Module) or type(value).__module__.startswith("sglang.")
    return ours and hasattr(value, "__dict__") and not isinstance(value, (type, GroupCoordinator))
