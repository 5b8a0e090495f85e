"""Aggregates the ranks' KV replication counters, for /kevlar/status and for the metrics."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec

from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.kv.replication.protocol import ShadowCounters


class ShadowReader:
    """Reads the counters that ranks write into the run directory."""

    def __init__(self, plan: LaunchPlan, paths: Paths) -> None:
        self._ranks = plan.tp_size * plan.pp_size
        self._paths = paths

    def read(self, group: int, epoch: int) -> list[ShadowCounters]:
        """The counters of each rank that keeps a shadow; empty if there are none yet."""
        return list(self.by_rank(group, epoch).values())

    def by_rank(self, group: int, epoch: int) -> dict[int, ShadowCounters]:
        found = {}
        for rank in range(self._ranks):
            with suppress(OSError, msgspec.DecodeError):
                found[rank] = read_json(self._paths.shadow_counters(group, epoch, rank), ShadowCounters)
        return found

    def linked_ranks(self, group: int, epoch: int, target: str) -> list[ShadowCounters]:
        """Like `read`, but empty unless the group named ``target`` takes the KV of all ranks."""
        ranks = self.read(group, epoch)
        is_linked = _are_linked(ranks, self._ranks) and all(rank.to and rank.to[0] == target for rank in ranks)
        return ranks if is_linked else []

    def status(self, group: int, epoch: int) -> dict[str, Any] | None:
        return summary(self.read(group, epoch), self._ranks)


def summary(ranks: list[ShadowCounters], count: int) -> dict[str, Any] | None:
    """``shadow`` of a group in /kevlar/status. ``count``: how many ranks the group has.

    Tokens are those of the rank that is furthest behind, bytes those of all ranks together.
    """
    if not ranks:
        return None
    linked = _are_linked(ranks, count)
    every, ranks = ranks, [rank for rank in ranks if rank.ranks] or ranks  # those that have rows
    return {
        "coverage": _coverage(every) if linked else 0.0,
        "to": _target_label(ranks[0].to) if linked else None,
        "lag_tokens": max(rank.lag_tokens for rank in ranks),
        "lag_ms": max(rank.lag_ms for rank in every),
        "lag_bytes": sum(rank.lag_tokens * rank.token_bytes for rank in every),
        "link_limited": linked and any(rank.link_limited for rank in every),
        "link_bytes_per_s": _slowest_link(every),
        "shadowed_tokens": min(rank.shadowed_tokens for rank in ranks),
        "sent_tokens": min(rank.sent_tokens for rank in ranks),
        "sent_bytes": sum(rank.sent_bytes for rank in every),
        "saved_tokens": min(rank.saved_tokens for rank in ranks),
        "dropped_tokens": max(rank.dropped_tokens for rank in ranks),
        "resyncs": sum(rank.resyncs for rank in every),
        "scheduler_cpu_s": round(max(rank.scheduler_cpu_s for rank in every), 3),
        "checkpoint_bytes": sum(rank.checkpoint_bytes for rank in every),
        "checkpoint_interval_tokens": ranks[0].checkpoint_interval_tokens,
        "store": _store_summary(every, ranks),
    }


def _are_linked(ranks: list[ShadowCounters], count: int) -> bool:
    return sum(rank.ranks for rank in ranks) == count and all(rank.linked for rank in ranks)


def _slowest_link(ranks: list[ShadowCounters]) -> int | None:
    """None until a rank has measured its link."""
    return min((rank.link_bytes_per_s for rank in ranks if rank.link_bytes_per_s), default=None)


def _coverage(ranks: list[ShadowCounters]) -> float:
    running = sum(rank.running_tokens for rank in ranks)
    return round(min(1.0, sum(rank.covered_tokens for rank in ranks) / running), 3) if running else 1.0


def _store_summary(every: list[ShadowCounters], ranks: list[ShadowCounters]) -> dict[str, int]:
    """``ranks``: those of ``every`` rank that have rows."""
    leaders = [ranks[0], *(rank for rank in ranks[1:] if rank.lookups)]  # the first rank of each DP rank
    return {
        "tokens": min(rank.store_tokens for rank in ranks),
        "capacity_tokens": min(rank.store_capacity_tokens for rank in ranks),
        "inherited_tokens": min(rank.inherited_tokens for rank in ranks),
        "evicted_tokens": max(rank.evicted_tokens for rank in ranks),
        "rejected_frames": sum(rank.rejected_frames for rank in every),
        "lookups": sum(rank.lookups for rank in leaders),
        "hits": sum(rank.hits for rank in leaders),
        "promoted_tokens": sum(rank.promoted_tokens for rank in leaders),
        "audited_blocks": sum(rank.audited_blocks for rank in ranks),
        "wrong_blocks": sum(rank.wrong_blocks for rank in ranks),
        "promoted_ahead_tokens": ranks[0].promoted_ahead_tokens,
    }


def _target_label(to: tuple[str, int] | None) -> int | str | None:
    """A group of this launch is shown by its number, any other by its name."""
    return None if to is None else int(to[0]) if to[0].isdecimal() else to[0]
