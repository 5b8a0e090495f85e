"""Finds the parts of a scheduler that a reset has replaced, and that a kept part still uses."""

from __future__ import annotations

import gc
import types
from collections import deque
from typing import Any

import torch

#: Every object can be reached through these.
_GLOBAL = (type, types.ModuleType, types.FrameType, types.CodeType, torch.nn.Module)


def parts_of(scheduler: Any) -> dict[str, Any]:
    """Its attributes that have an identity, and its sockets."""
    parts = {**vars(scheduler), **{f"ipc_channels.{name}": each for name, each in _fields(scheduler.ipc_channels)}}
    return {name: each for name, each in parts.items() if gc.is_tracked(each) and not isinstance(each, tuple)}


def stale_parts(scheduler: Any, before: dict[str, Any]) -> list[str]:
    """``before``: `parts_of` the last epoch. Returns the name of each stale part, with the types that lead to it."""
    current = {id(each) for each in parts_of(scheduler).values()}
    replaced = {id(each): name for name, each in before.items() if id(each) not in current}
    found, seen = [], {id(scheduler), id(before)}
    unvisited: deque[tuple[Any, str]] = deque([(scheduler, "")])
    while unvisited:
        holder, path = unvisited.popleft()
        for each in _referents(holder):
            if id(each) in replaced:
                found.append(f"{replaced[id(each)]} through{path}")
            elif id(each) not in seen and not isinstance(each, _GLOBAL):
                seen.add(id(each))
                unvisited.append((each, f"{path} {type(each).__name__}"))
    return found


def _referents(holder: Any) -> list[Any]:
    if isinstance(holder, types.FunctionType):  # without its module's globals
        return [*(holder.__closure__ or ()), *(holder.__defaults__ or ())]
    return gc.get_referents(holder)


def _fields(owner: Any) -> list[tuple[str, Any]]:
    return [(name, getattr(owner, name)) for name in owner.__dataclass_fields__]
