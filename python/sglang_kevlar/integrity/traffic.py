"""Watches clients' requests: they earn the budget, supply the contexts to audit, and are named after a finding."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from sglang.srt.managers.io_struct import (
    FlushCacheReqOutput,
    TokenizedGenerateReqInput,
    UnloadLoRAAdapterReqInput,
)

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.core.weights_name import CHANGING, WeightsName
from sglang_kevlar.integrity.budget import MAX_CONTEXT_TOKENS, Budget
from sglang_kevlar.integrity.candidates import (
    CACHED_PROBE_TOKENS,
    MIN_CONTEXT_TOKENS,
    Candidates,
    Context,
    has_collapsed,
)
from sglang_kevlar.integrity.wrong_answers import mark_group
from sglang_kevlar.observability.events import RID_CHARS
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.upstream.adapter import kv_api, messages_api

#: how many finished requests are remembered, so that a finding can name them
HISTORY_REQUESTS = 20_000


@dataclass
class GroupTraffic:
    """Lasts across the epochs of a group, as its KV does."""

    budget: Budget
    candidates: Candidates = field(default_factory=Candidates)
    weights: WeightsName = CHANGING
    #: Whether the cache has KV of earlier weights, because an update has asked for no flush. That is no corruption.
    has_stale_kv: bool = False
    #: monotonic time; no KV in the cache is older
    flushed_at: float = 0.0


@dataclass(slots=True)
class _Visits:
    #: the groups that have had the request
    groups: tuple[int, ...] = ()
    awaits_first_output: bool = True


class _Finished(NamedTuple):
    at: float
    rid: str
    groups: tuple[int, ...]
    first_block: int | None


class Traffic(RequestHooks):
    def __init__(self, failover: SglangFailover, may_have_stale_kv: bool) -> None:
        """``may_have_stale_kv``: see `ControlRequests.may_have_stale_kv`."""
        self._failover = failover
        self._share = failover.plan.kevlar.audit_share
        self._groups: dict[int, GroupTraffic] = {}
        self._visits: WeakKeyDictionary[InFlight, _Visits] = WeakKeyDictionary()
        self._history: deque[_Finished] = deque(maxlen=HISTORY_REQUESTS)
        self._last_update_flushed = not may_have_stale_kv

    def of(self, group: int) -> GroupTraffic:
        if group not in self._groups:
            self._groups[group] = GroupTraffic(Budget(self._share))
        return self._groups[group]

    # ---- requests ------------------------------------------------------------------------------------------------

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        attempt = request.entry.attempt
        assert attempt is not None
        if request.is_probe:
            return
        visits = self._visits.setdefault(request, _Visits())
        visits.groups, visits.awaits_first_output = (*visits.groups, attempt.group), True

    def on_outputs(self, batch: Any, rows: Mapping[int, InFlight]) -> None:
        for row, request in rows.items():
            visits = self._visits.get(request)
            if visits is None or not (visits.awaits_first_output or request.ended):
                continue
            assert isinstance(request, SglangRequest)
            now, group = clock.monotonic(), self.of(visits.groups[-1])
            dp_rank = batch.dp_ranks[row] if self._failover.plan.attn_dp_size > 1 and batch.dp_ranks else None
            if visits.awaits_first_output:
                visits.awaits_first_output = False
                self._on_prefilled(request, group, dp_rank, now)
            if request.ended:
                self._on_finished(request, group, dp_rank, now)
                rid = request.entry.rid[:RID_CHARS]
                self._history.append(_Finished(now, rid, visits.groups, _first_block(request)))

    def _on_prefilled(self, request: SglangRequest, group: GroupTraffic, dp_rank: int | None, now: float) -> None:
        entry = request.entry
        has_migrated = bool(entry.redirects or entry.handoffs)
        group.budget.earn(request.recomputed_now if has_migrated else entry.prompt_tokens - entry.cached_tokens)
        if has_migrated:
            if (context := _context_of(request, entry.context_tokens, dp_rank)) is not None:
                group.candidates.add_request("migrated", context, now)
        elif blocks := min(entry.cached_tokens, MAX_CONTEXT_TOKENS, len(request.blocks) * BLOCK) // BLOCK:
            key = request.blocks[blocks - 1], dp_rank
            if not group.candidates.count_hit(key, now):
                end = min(entry.prompt_tokens, entry.cached_tokens + CACHED_PROBE_TOKENS)
                if (context := _context_of(request, end, dp_rank)) is not None:
                    group.candidates.add_prefix(key, context, now)

    def _on_finished(self, request: SglangRequest, group: GroupTraffic, dp_rank: int | None, now: float) -> None:
        entry = request.entry
        group.budget.earn(len(entry.delivered))
        collapsed = has_collapsed(entry.delivered)
        # Even healthy KV predicts a repeated token well, so the tokens before the repetition are scored.
        end = entry.prompt_tokens if collapsed else entry.context_tokens
        if (context := _context_of(request, end, dp_rank)) is not None:
            group.candidates.add_request("collapsed" if collapsed else "finished", context, now)

    # ---- what outdates contexts ----------------------------------------------------------------------------------

    async def before_control(self, request: object) -> None:
        if messages_api.may_flush_cache(request):
            self._last_update_flushed = messages_api.flushes_cache(request)
        if isinstance(request, UnloadLoRAAdapterReqInput):
            for group in self._groups.values():
                group.candidates = Candidates()

    def on_groups_changed(self) -> None:
        for number, channel in self._failover.groups.channels.items():
            group, weights = self.of(number), channel.lifecycle.exact_weights
            if weights not in (CHANGING, group.weights):
                group.has_stale_kv = not self._last_update_flushed
                group.candidates, group.weights = Candidates(), weights

    def on_message(self, channel: Channel, message: object) -> bool:
        if isinstance(message, FlushCacheReqOutput) and message.success:
            group = self.of(channel.group)
            group.candidates, group.has_stale_kv, group.flushed_at = Candidates(), False, clock.monotonic()
        return False

    def on_group_lost(self, group: int, epoch: int) -> None:
        known = self._failover.worker_groups.ids()
        self._groups = {number: each for number, each in self._groups.items() if number in known}

    # ---- after a finding -----------------------------------------------------------------------------------------

    def affected(self, group: int, since: float, first_block: int | None, warning: str) -> tuple[list[str], bool]:
        """Name the requests that ran on a group after ``since``, or elsewhere with a prefix that may have been copied.

        Those still in flight get the ``warning``, and so does every later request of the group. An empty ``warning``
        ends that. Returns the ids, and whether the history reaches back far enough to have all.
        """

        def is_affected(groups: tuple[int, ...], block: int | None) -> bool:
            return group in groups or (block is not None and block == first_block)

        known = self._failover.worker_groups.known(group)
        was_marked = known is not None and "corruption" in known.marks
        if not (warning or was_marked):
            return [], True
        mark_group(self._failover, group, warning)
        history = self._history
        rids = [each.rid for each in history if each.at >= since and is_affected(each.groups, each.first_block)]
        for request in self._failover.dispatcher.in_flight.values():
            visits = self._visits.get(request)
            if visits is not None and not request.ended and is_affected(visits.groups, _first_block(request)):
                rids.append(request.entry.rid[:RID_CHARS])
                if warning:
                    self._failover.journal.add_mark(request.entry, "corruption", warning)
                    if request.fast_path is not None:
                        request.fast_path.close()  # its events repeat an earlier ``meta_info``
        return rids, len(history) < HISTORY_REQUESTS or history[0].at < since


def _first_block(request: InFlight) -> int | None:
    return request.blocks[0] if request.blocks else None


def _context_of(request: SglangRequest, end: int, dp_rank: int | None) -> Context | None:
    """The first ``end`` tokens of prompt and output. None if they are few, or if they do not determine their KV."""
    message, end = request.message, min(end, MAX_CONTEXT_TOKENS)
    if end < MIN_CONTEXT_TOKENS or not isinstance(message, TokenizedGenerateReqInput) or not message.input_ids:
        return None
    if not kv_api.has_only_tokens(message):
        return None
    tokens = message.input_ids[:end]
    tokens.extend(request.entry.delivered[: end - len(tokens)])
    return Context(tokens, message.lora_id, message.extra_key, message.cache_salt, dp_rank, _first_block(request))
