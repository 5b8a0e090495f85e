"""Hands requests off from prefill groups to decode groups (PD disaggregation, ``--prefill-groups``).

First the decode group copies the request's KV, while the prefill group keeps generating tokens. Then the request
migrates, and only the KV of its last few tokens is left to copy. `kv.disaggregation.roles` picks the time, and
`core.placement` the target.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.core.placement import Cause
from sglang_kevlar.core.routing import role_for
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.kv.common.request_context import context_of, shares_kv
from sglang_kevlar.kv.disaggregation.role_hooks import PdRoles
from sglang_kevlar.kv.disaggregation.roles import MAX_MISSING_TOKENS, handoff_targets
from sglang_kevlar.kv.disaggregation.transfer_paths import KvPath
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq, TransferKvReq
from sglang_kevlar.observability.events import HandoffRecord
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest

#: A request keeps generating while its KV is copied. If the copy then lags by more than `MAX_LAG_TOKENS` tokens, a
#: catch-up copy precedes the migration, at most `MAX_CATCH_UP_COPIES` times. Otherwise recomputing these tokens would
#: stall the decode group.
MAX_LAG_TOKENS, MAX_CATCH_UP_COPIES = 16, 3
#: Requests beyond this limit keep decoding on their prefill group.
MAX_CONCURRENT_COPIES = 64
#: A copy that takes longer is retried later.
COPY_TIMEOUT_S = 10.0
#: Backoff for a request whose KV could not be copied. The first delays are short, because a hybrid model's
#: checkpoint arrives a few tokens after the prompt's KV.
RETRY_DELAYS_S = (0.1, 0.2, 0.4, 0.8, 1.6, 5.0)
#: After this many consecutive failed transfers, all groups do both prefill and decode. Otherwise the decode groups
#: would sit idle where SGLang finds no path between the GPUs.
MAX_FAILED_TRANSFERS = 32


@dataclass(frozen=True)
class _Copy:
    """A copy of a request's KV to a decode group, in progress."""

    request: SglangRequest
    attempt: Attempt
    group: int
    epoch: int
    path: KvPath
    #: tokens that the request may need on the decode group
    tokens: int
    #: length of the request's context when the copy began
    context: int
    deadline: float
    #: number of earlier copies in this handoff
    catch_ups: int


@dataclass
class _Progress:
    """How far the handoff of one request has got."""

    #: no handoff is tried before this monotonic time
    not_before: float = 0.0
    failed_copies: int = 0
    #: the prefill group, and when the client got its last token from there
    source: int = -1
    last_token_at: float = 0.0
    #: with DP attention: the DP rank that runs the request, and so the one to which its KV is replicated
    dp_rank: int | None = None


class Handoffs(RequestHooks):
    """Drives all handoffs of a frontend. Requests are handed off only with the failover lock held."""

    def __init__(self, failover: SglangFailover) -> None:
        self._lock = failover.lock
        self._requests = failover.dispatcher
        self._groups = failover.groups
        self._roles = failover.hook(PdRoles)
        self._has_dp_ranks = failover.plan.attn_dp_size > 1
        self.record = HandoffRecord(failover.metrics)
        self._progress: WeakKeyDictionary[InFlight, _Progress] = WeakKeyDictionary()
        #: keyed by the request's id on its prefill group
        self._copies: dict[str, _Copy] = {}
        #: number of consecutive failed transfers
        self._failures = 0

    async def poll(self) -> None:
        if self._groups.router.roles:
            async with self._lock:
                self.check_pending()

    def on_outputs(self, batch: Any, rows: Mapping[int, InFlight]) -> None:
        if self._has_dp_ranks and batch.dp_ranks:
            for row, request in rows.items():
                self._progress.setdefault(request, _Progress()).dp_rank = batch.dp_ranks[row]

    def on_first_output(self, request: InFlight) -> None:
        assert isinstance(request, SglangRequest)
        if request.cause is Cause.HANDOFF and request.entry.had_token:
            progress = self._progress[request]
            pause_s = request.waits_since - progress.last_token_at
            self.record.resumed(progress.source, pause_s, request.recomputed_now)
        self.begin(request)

    def on_message(self, channel: Channel, message: object) -> bool:
        if is_ours := isinstance(message, CopiedKvOutput):
            self.copied(channel, message)
        return is_ours

    def check_pending(self) -> None:
        """Expire overdue copies, and retry the handoffs for which no decode group had capacity."""
        if not self._groups.router.roles:
            self._copies.clear()
            return
        now = clock.monotonic()
        for copy in [copy for copy in self._copies.values() if copy.deadline <= now]:
            self._retry_later(copy, now)
        too_large: dict[tuple[int, WeightsName], int] = {}
        for request in list(self._requests.in_flight.values()):
            self.begin(request, too_large)

    def begin(self, request: SglangRequest, too_large: dict[tuple[int, WeightsName], int] | None = None) -> None:
        """Start a handoff if the request's prefill is done and a decode group can take the request.

        ``too_large`` caches the smallest size in tokens that found no capacity in this poll, by prefill group and
        weights. While the decode groups are full, hundreds of requests may wait, and comparing each with all groups
        would stall their streams.
        """
        entry, attempt = request.entry, request.entry.attempt
        roles = self._groups.router.roles
        if attempt is None or roles.get(attempt.group) != "prefill" or attempt.wire_rid in self._copies:
            return
        kind = attempt.group, entry.weights
        if too_large is not None and entry.reserved_tokens >= too_large.get(kind, math.inf):
            return
        if role_for(entry) != "decode" or not self._may_migrate(request):
            return
        if (
            len(self._copies) >= MAX_CONCURRENT_COPIES
            or self._progress.setdefault(request, _Progress()).not_before > clock.monotonic()
        ):
            return
        coming = [(copy.group, copy.tokens) for copy in self._copies.values()]
        having = self._requests.eligibility.supporting(request, self._groups.router.with_weights(entry.weights))
        paths = {group: path for group in having if (path := self._roles.kv_path(attempt.group, group)) is not None}
        if not (targets := handoff_targets(entry, {group: having[group] for group in paths}, roles, coming)):
            if too_large is not None:
                too_large[kind] = entry.reserved_tokens
            return
        group = next(self._requests.ranking(request, Cause.HANDOFF, targets)).lifecycle.group
        if paths[group] == "recompute":
            self._hand_off(request, group)
        else:
            self._copy(request, attempt, group, paths[group])

    def _copy(self, request: SglangRequest, attempt: Attempt, group: int, path: KvPath, catch_ups: int = 0) -> None:
        """Ask ``group`` to prefetch the KV of a running request. If that is impossible, the request stays."""
        source, channel, entry = self._groups.channels[attempt.group], self._groups.channels[group], request.entry
        order = _copy_request(request, path, self._roles.ends[attempt.group].source, self._progress[request].dp_rank)
        if order is None or (path == "transfer" and not self._groups.send(source, order)):
            return
        deadline = clock.monotonic() + COPY_TIMEOUT_S
        needs, has = entry.reserved_tokens, entry.context_tokens
        copy = _Copy(request, attempt, group, channel.epoch, path, needs, has, deadline, catch_ups)
        self._copies[attempt.wire_rid] = copy
        self._groups.send(channel, order)

    def copied(self, channel: Channel, message: CopiedKvOutput) -> None:
        """Handle a decode group's report that it has copied as much of the KV as it could."""
        copy = self._copies.get(message.rid or "")
        if copy is None or (copy.group, copy.epoch) != (channel.group, channel.epoch):
            return
        if message.missing > MAX_MISSING_TOKENS:
            self._retry_later(copy, clock.monotonic())
            self._failures += copy.path == "transfer" and not message.was_full
            if self._failures >= MAX_FAILED_TRANSFERS:
                self._failures = 0
                self._roles.disable(f"{MAX_FAILED_TRANSFERS} KV transfers in a row did not reach a decode group")
            return
        if 2 * message.missing < copy.request.entry.context_tokens:
            self._failures = 0
        del self._copies[copy.attempt.wire_rid]
        request = copy.request
        current = request.entry.attempt is copy.attempt and self._may_migrate(request)
        if not current or copy.group not in self._groups.router.with_weights(request.entry.weights):
            return
        lag_tokens = request.entry.context_tokens - copy.context
        if lag_tokens > MAX_LAG_TOKENS and copy.catch_ups < MAX_CATCH_UP_COPIES:
            self._copy(request, copy.attempt, copy.group, copy.path, copy.catch_ups + 1)
        else:
            self._hand_off(request, copy.group)

    def _may_migrate(self, request: SglangRequest) -> bool:
        # During a flush the request's KV may predate the flush, which the decode group may have completed already.
        finds_kv = shares_kv(request.message.sampling_params) and not self._groups.flushing
        return finds_kv and self._requests.eligibility.may_migrate(request)

    def _retry_later(self, copy: _Copy, now: float) -> None:
        del self._copies[copy.attempt.wire_rid]
        progress = self._progress[copy.request]
        progress.not_before = now + RETRY_DELAYS_S[min(progress.failed_copies, len(RETRY_DELAYS_S) - 1)]
        progress.failed_copies += 1

    def _hand_off(self, request: SglangRequest, group: int) -> None:
        progress = self._progress[request]
        progress.source, progress.last_token_at = request.attempt.group, request.waits_since
        self._requests.relocate(request, Cause.HANDOFF, group)


def _copy_request(
    request: SglangRequest, path: KvPath, source: str, dp_rank: int | None
) -> CopyKvEarlyReq | TransferKvReq | None:
    """Build the message that makes a decode group prefetch the request's KV.

    Returns None if tokens do not identify that KV. ``source`` is the prefill group's address for SGLang's KV transfer.
    """
    attempt, has_media = request.entry.attempt, request.message.mm_inputs is not None
    if attempt is None or (has_media and path == "transfer") or (context := context_of(request.message)) is None:
        return None
    (extra_key, cache_salt), tokens = context
    tokens.extend(request.entry.delivered)
    fields = {"rid": attempt.wire_rid, "extra_key": extra_key, "cache_salt": cache_salt, "tokens": tokens}
    if path == "transfer":
        return TransferKvReq(**fields, source=source, room=secrets.randbits(62))
    return CopyKvEarlyReq(**fields, for_dp_rank=dp_rank)
