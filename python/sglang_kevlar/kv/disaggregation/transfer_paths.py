"""Chooses the path by which KV gets from a prefill group to a decode group."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

#: "memory": the target reads the source's pool. "transfer": SGLang's KV transfer (Mooncake, NIXL). "copies": the target
#: holds the source's shadow, so KV cache replication delivers the KV continuously.
KvPath: TypeAlias = Literal["memory", "transfer", "copies"]


@dataclass(frozen=True)
class KvEnd:
    """How a group can send KV to other groups and receive KV from them."""

    #: name of the group's launch; groups of one launch are on one host
    launch: str
    #: version of SGLang-Kevlar that the group runs
    version: str = ""
    #: whether the group reads the pools of other groups of its launch
    reads_memory: bool = False
    #: HOST:PORT at which SGLang's KV transfer serves this group's KV; empty if the group sends none
    source: str = ""
    #: whether SGLang's transfer can write to this group
    takes: bool = False
    #: which other launches SGLang's transfer reaches: those of the same host, or those of other hosts
    reached_from: Literal["nowhere", "host", "network"] = "nowhere"


def kv_path(source: KvEnd, target: KvEnd, keeps_shadow: bool) -> KvPath | None:
    """The path for KV from ``source`` to ``target``, or None if there is none.

    ``keeps_shadow`` says whether ``source`` replicates its KV to ``target``.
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
