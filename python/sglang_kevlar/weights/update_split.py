"""Splits a weight update among the worker groups: ranks in the trainer's process group, or tensors.

In SGLang, an engine's ``tp_rank`` joins the process group as rank ``rank_offset + tp_rank``. With several worker
groups, each needs its own offset, so that their ranks are consecutive. If one group missed a collective operation, all
others would hang until the timeout.

A colocated trainer sends one IPC handle for each rank, which only that rank may open.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import msgspec
from fastapi import HTTPException
from sglang.srt.managers.io_struct import (
    DestroyWeightsUpdateGroupReqInput,
    InitWeightsUpdateGroupReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromTensorReqInput,
)

from sglang_kevlar.upstream.adapter import frontend_api

GroupEpoch = tuple[int, int]


class UpdateGroups:
    """Tracks which worker groups are in which process group."""

    def __init__(self, tp_size: int, pp_size: int, ids: Callable[[], list[int]]) -> None:
        """``tp_size``, ``pp_size``: of each group. ``ids`` returns the ids of all groups, including lost ones."""
        self._tp_size = tp_size
        self._tensor_readers = frontend_api.tensor_readers(tp_size, pp_size)
        self._ids = ids
        #: name of the process group -> the worker groups in it, each with its epoch
        self._members: dict[str, frozenset[GroupEpoch]] = {}
        #: the request that has destroyed a process group last, and that group's members
        self._destroyed: tuple[Any, frozenset[GroupEpoch]] = None, frozenset()

    def messages(self, request: Any, serving: Collection[GroupEpoch]) -> dict[GroupEpoch, Any]:
        """The message for each worker group that serves. Raises HTTPException 400 for a request that would hang."""
        if isinstance(request, InitWeightsUpdateGroupReqInput):
            return self._init(request, sorted(serving))
        if isinstance(request, DestroyWeightsUpdateGroupReqInput):
            if (members := self._members.pop(request.group_name, None)) is not None:
                self._destroyed = request, members
        elif isinstance(request, UpdateWeightsFromDistributedReqInput):
            members = self._members.get(request.group_name)
            if members is not None and members != frozenset(serving):
                raise HTTPException(
                    400,
                    f"update_weights_from_distributed: {request.group_name!r} was made with the ranks of "
                    f"{_names(members)}, and {_names(serving)} serve now, after a restart; destroy it and create it "
                    "again",
                )
        elif isinstance(request, UpdateWeightsFromTensorReqInput):
            return self._tensors(request, serving)
        return dict.fromkeys(serving, request)

    def __len__(self) -> int:
        return len(self._members)

    def has_left(self, member: GroupEpoch, destroy: Any) -> bool:
        """Whether a restart has already taken a worker group out of the process group that is being destroyed."""
        request, members = self._destroyed
        return request is destroy and member not in members

    def forget(self, name: str) -> None:
        """Drop a process group, because stand-in processes (`weights.trainer_groups`) now join it for the ranks."""
        self._members.pop(name, None)

    def rejoin(self, member: GroupEpoch, name: str) -> bool:
        """A worker group was reset, and its ranks are still in a process group of this name.

        Returns False if that process group has been destroyed or replaced meanwhile.
        """
        members = self._members.get(name, frozenset())
        others = {other for other in members if other[0] != member[0]}
        if others == members:
            return False
        self._members[name] = frozenset({*others, member})
        return True

    def needed(self, request: InitWeightsUpdateGroupReqInput) -> int:
        """How many worker groups the trainer waits for. The trainer may also have other servers, with higher ranks."""
        return min(len(self._ids()), (request.world_size - request.rank_offset) // self._tp_size)

    def _tensors(self, request: Any, serving: Collection[GroupEpoch]) -> dict[GroupEpoch, Any]:
        """``request`` has one entry for each rank of one group, which all groups get, or for each rank of all
        groups."""
        parts, ids, size = request.serialized_named_tensors, self._ids(), self._tensor_readers
        if len(parts) == size or len(ids) == 1:
            return dict.fromkeys(serving, request)
        if len(parts) != len(ids) * size:
            raise HTTPException(
                400,
                f"update_weights_from_tensor: {len(ids)} worker groups have {size} ranks each, so serialized_named_"
                f"tensors must have {size} or {len(ids) * size} parts, got {len(parts)}",
            )
        firsts = {group: index * size for index, group in enumerate(ids)}
        return {
            member: msgspec.structs.replace(
                request, serialized_named_tensors=parts[firsts[member[0]] : firsts[member[0]] + size]
            )
            for member in serving
        }

    def _init(self, request: Any, serving: list[GroupEpoch]) -> dict[GroupEpoch, Any]:
        ranks = len(serving) * self._tp_size
        if request.rank_offset + ranks > request.world_size:
            raise HTTPException(
                400,
                f"init_weights_update_group: {len(serving)} worker groups with {self._tp_size} ranks each serve, so "
                f"ranks {request.rank_offset} to {request.rank_offset + ranks - 1} are taken: world_size must be at "
                f"least {request.rank_offset + ranks}, got {request.world_size}",
            )
        self._members[request.group_name] = frozenset(serving)
        return {
            member: msgspec.structs.replace(request, rank_offset=request.rank_offset + index * self._tp_size)
            for index, member in enumerate(serving)
        }


def _names(members: Collection[GroupEpoch]) -> str:
    return ", ".join(f"worker group {group} (epoch {epoch})" for group, epoch in sorted(members)) or "no worker groups"
