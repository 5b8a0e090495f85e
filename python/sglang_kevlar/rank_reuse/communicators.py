"""Gives a rank new communicators in each epoch, while its model stays loaded.

Communicators are SGLang's process groups. SGLang creates them once per process, before the model, because layers ask
them which shard of the weights to hold. That depends only on the rank's number. So the weights are loaded with
placeholder groups, which know their members but cannot communicate (`unbound`). In each epoch, SGLang's own code
creates real communicators, and `rebind` puts them into the model in place of the previous ones.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from sglang.srt.distributed import bootstrap, parallel_state
from sglang.srt.distributed.parallel_state import GroupCoordinator
from sglang.srt.runtime_context import reset_context

from sglang_kevlar.rank_reuse.device_aborts import DeviceAborts, Group

#: how long NCCL has to abort its communicators, once all CUDA graphs that contain them are freed
ABORT_TIMEOUT_S = 8.0
_BACKEND = "kevlar_unbound"


_aborts = DeviceAborts()


class _Silent(dist.ProcessGroup):
    """A torch process group that cannot reach its members. Every collective raises an error."""

    def getBackendName(self) -> str:
        return _BACKEND


class _UnboundCoordinator(GroupCoordinator):  # type: ignore[misc]
    """SGLang's group coordinator, backed by `_Silent` process groups."""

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
        # Ranks divide the work of --weight-loader-prefetch-checkpoints by this. It is 0 without torchrun.
        self.local_size = int(os.environ.get("LOCAL_SIZE") or 0)
        self.pynccl_comm = self.ca_comm = self.pymscclpp_comm = self.mq_broadcaster = None
        self.qr_comm = self.pcie_ipc_comm = self.torch_symm_mem_comm = self.tlx_ar_comm = None
        self._on_destroy: list[Any] = []
        # Each group is a distinct object, so that `rebind` can tell what to replace it with. The world group is torch's
        # real object, because SGLang asks for its backend.
        world = group_name == "world"
        self.device_group: Any = dist.group.WORLD if world else _Silent(self.rank_in_group, self.world_size)
        self.cpu_group: Any = _Silent(self.rank_in_group, self.world_size)

    def destroy(self) -> None:
        self.device_group = self.cpu_group = None


@contextmanager
def unbound(rank: int, ranks: int) -> Iterator[None]:
    """Inside this context, SGLang creates process groups that know their members but cannot send anything."""
    if _BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(
            _BACKEND, lambda _store, rank, size, _timeout: _Silent(rank, size), devices=["cpu", "cuda"]
        )
    dist.init_process_group(_BACKEND, store=dist.HashStore(), rank=rank, world_size=ranks)
    with (
        patch.object(parallel_state, "GroupCoordinator", _UnboundCoordinator),
        # This measures the free memory of all ranks, which have not joined yet. Each epoch measures it again.
        patch.object(bootstrap, "measure_pre_model_load_memory", lambda **_: 0.0),
    ):
        yield


def groups() -> dict[str, Group]:
    """SGLang's groups by the names of their variables."""
    found = {name: each for name, each in vars(parallel_state).items() if isinstance(each, GroupCoordinator)}
    return {name: Group(each, each.device_group, each.cpu_group) for name, each in found.items()}


def give_up() -> None:
    """Abort all collectives that wait on the device. Any thread may call this, and `release` must follow."""
    _aborts.begin(groups().values())


def release() -> None:
    """Leave all process groups, and clear SGLang's global state: settings, buffers, expert locations.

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
    _aborts.finish(ABORT_TIMEOUT_S)
    parallel_state.abort_distributed_environment()  # NCCL is aborted already; this resets torch's own state
    parallel_state.destroy_distributed_environment()
    # Free the memory of the last epoch's pools, or it would count as used when the next ones are sized.
    torch.cuda.empty_cache()


def unbind(model: torch.nn.Module, former: dict[str, Group]) -> dict[str, Group]:
    """Remove all references to the process groups ``former`` from the model.

    Returns the placeholders that the model has instead, which are the ``former`` of the next `rebind`.
    """
    placeholders = {id(each): object() for group in former.values() for each in group}
    unbound_groups = {name: Group(*(placeholders[id(each)] for each in group)) for name, group in former.items()}
    rebind(model, former, unbound_groups)
    return unbound_groups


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
    to_visit: list[Any] = [model]
    while to_visit:
        holder = to_visit.pop()
        if id(holder) in seen:
            continue
        seen.add(id(holder))
        items = holder.items() if isinstance(holder, dict) else enumerate(holder) if isinstance(holder, list) else None
        if items is None:
            to_visit.append(vars(holder))
            continue
        for key, value in list(items):
            if id(value) in replacement:
                holder[key] = replacement[id(value)]
            elif isinstance(value, tuple) and any(id(each) in replacement for each in value):
                holder[key] = tuple(replacement.get(id(each), each) for each in value)
            elif isinstance(value, (dict, list)) or _may_hold(value):
                to_visit.append(value)


def _may_hold(value: object) -> bool:
    ours = isinstance(value, torch.nn.Module) or type(value).__module__.startswith("sglang.")
    return ours and hasattr(value, "__dict__") and not isinstance(value, (type, GroupCoordinator))
