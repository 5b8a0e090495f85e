"""Decides how KV gets from a group that computes prompts to a group that goes on with the answers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

#: "memory": the target reads it in the source's pool. "transfer": SGLang's own transfer (`kv_transfer`).
#: "copies": the target keeps the source's shadow, so that copies of it arrive there all the time.
KvPath: TypeAlias = Literal["memory", "transfer", "copies"]


@dataclass(frozen=True)
class KvEnd:
    """What a group can do with KV of other groups."""

    #: name of the group's launch; groups of one launch are on one host
    launch: str
    #: version of SGLang-Kevlar that the group runs
    version: str = ""
    #: whether the group reads the pools of other groups of its launch
    reads_memory: bool = False
    #: where SGLang's transfer is asked for KV of this group (HOST:PORT); empty if the group sends none
    source: str = ""
    #: whether SGLang's transfer can write to this group
    takes: bool = False
    #: which other launches SGLang's transfer reaches: those of the same host, or those of other hosts
    reached_from: Literal["nowhere", "host", "network"] = "nowhere"


def kv_path(source: KvEnd, target: KvEnd, keeps_shadow: bool) -> KvPath | None:
    """How KV gets from one group to the other; None if it does not.

    ``keeps_shadow``: whether ``target`` keeps the shadow of ``source``.
    """
    if source.version != target.version:
        return None
    together = source.launch == target.launch
    if source.source and target.takes and (together or _reach_each_other(source, target)):
        return "transfer"
    if together and source.reads_memory and target.reads_memory:
        return "memory"
    return "copies" if keeps_shadow and not together else None


def _reach_each_other(one: KvEnd, other: KvEnd) -> bool:
    return one.reached_from == other.reached_from != "nowhere"
