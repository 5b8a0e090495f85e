"""Hands requests over from groups that compute prompts to groups that go on with the answers (``--prefill-groups``).

First the next group copies the KV of the request, while the old one goes on making tokens. Then the request moves, and
only the KV of the last few tokens is left to copy. `kv.disaggregation.roles` decides when and where to.
"""

from __future__ import annotations

import math
import secrets
import time
from collections import Counter
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.core.routing import role_for
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.kv.disaggregation.role_hooks import PdRoles
from sglang_kevlar.kv.disaggregation.roles import MOST_MISSING, successor
from sglang_kevlar.kv.disaggregation.transfer_paths import KvPath
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq, TransferKvReq
from sglang_kevlar.kv.persistent.request_context import context_of
from sglang_kevlar.observability.events import HandoffRecord
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest

#: The request gets tokens while its KV is copied. The KV of more than so many follows before the request moves, at most
#: so often. Otherwise the requests of the next group would wait until these tokens are computed again.
FEW, FOLLOWS = 16, 3
#: For so many requests KV is copied at a time. The others go on where they are.
COPIES = 64
#: seconds that a copy may take
COPY_TIMEOUT = 10.0
#: Seconds until the next try for a request of which KV could not be copied. They grow with each try. The first ones are
#: short, because a recurrent state is there a few tokens later than the prompt's KV.
RETRY = (0.1, 0.5, 5.0)
#: After so many transfers in a row that did not arrive, all groups do both kinds of work. Otherwise those for the
#: answers would have none where SGLang finds no way between GPUs.
FAILURES = 32


@dataclass(frozen=True)
class _Copy:
    """The next group copies the KV of a request."""

    request: SglangRequest
    attempt: Attempt
    group: int
    epoch: int
    way: KvPath
    #: that it may need there
    tokens: int
    #: so many tokens it had when the copy began
    context: int
    deadline: float
    #: how many copies came before this one
    follows: int


@dataclass
class _Progress:
    """How far the handoff of one request has got."""

    #: no handoff is tried before this monotonic time
    not_before: float = 0.0
    failed_copies: int = 0
    #: the prefill group, and when the client got its last token from there
    source: int = -1
    last_token_at: float = 0.0


class Handoffs(RequestHooks):
    """Requests are handed off only with the failover lock held."""

    def __init__(self, failover: SglangFailover) -> None:
        self._lock = failover.lock
        self._requests = failover.dispatcher
        self._groups = failover.groups
        self._roles = failover.hook(PdRoles)
        # With DP attention only the request itself says to which DP rank it goes, so its KV cannot be copied ahead.
        self._early = failover.plan.attention_parts == 1
        self.record = HandoffRecord(failover.metrics)
        self._progress: WeakKeyDictionary[InFlight, _Progress] = WeakKeyDictionary()
        #: by the id of the request in its old group
        self._copies: dict[str, _Copy] = {}
        #: how many copies in a row did not arrive
        self._failures = 0

    async def poll(self) -> None:
        if self._groups.router.roles:
            async with self._lock:
                self.look()

    def on_first_output(self, request: InFlight) -> None:
        assert isinstance(request, SglangRequest)
        if request.is_handed_off and request.entry.had_token:
            request.is_handed_off = False
            progress = self._progress[request]
            pause_s = (request.waits_since or time.monotonic()) - progress.last_token_at
            self.record.went_on(progress.source, pause_s, request.recomputed_now)
        self.begin(request)

    def on_message(self, channel: Channel, message: object) -> bool:
        if is_ours := isinstance(message, CopiedKvOutput):
            self.copied(channel, message)
        return is_ours

    def look(self) -> None:
        """Hand over what had to stay until now, because no group had room or the right role."""
        if not self._groups.router.roles:
            self._copies.clear()
            return
        now = time.monotonic()
        for copy in [copy for copy in self._copies.values() if copy.deadline <= now]:
            self._later(copy, now)
        too_large: dict[tuple[int, WeightsName], int] = {}
        for request in list(self._requests.in_flight.values()):
            self.begin(request, too_large)

    def begin(self, request: SglangRequest, too_large: dict[tuple[int, WeightsName], int] | None = None) -> None:
        """Hand a request over if its prompt is computed and another group can go on with it.

        ``too_large``: for which no group had room a moment ago, as tokens by group and weights. While the next groups
        are full, hundreds of requests may wait, and to compare each with all groups would hold up their streams.
        """
        entry, attempt = request.entry, request.entry.attempt
        roles = self._groups.router.roles
        if attempt is None or roles.get(attempt.group) != "prefill" or attempt.wire_rid in self._copies:
            return
        kind = attempt.group, entry.weights
        if too_large is not None and entry.reserved_tokens >= too_large.get(kind, math.inf):
            return
        if role_for(entry) != "decode" or not self._may_move(request):
            return
        if len(self._copies) >= COPIES or self._progress.setdefault(request, _Progress()).not_before > time.monotonic():
            return
        coming: Counter[int] = Counter()
        for copy in self._copies.values():
            coming[copy.group] += copy.tokens
        having = self._groups.router.having(entry.weights)
        ways = {group: way for group in having if (way := self._roles.kv_path(attempt.group, group)) is not None}
        group = successor(entry, {group: having[group] for group in ways}, roles, coming)
        if group is None:
            if too_large is not None:
                too_large[kind] = entry.reserved_tokens
            return
        if not self._copy(request, attempt, group, ways[group]) and ways[group] == "memory":
            self._hand_over(request, group)  # the next group finds the KV there when the request comes

    def _copy(self, request: SglangRequest, attempt: Attempt, group: int, way: KvPath, follows: int = 0) -> bool:
        """Let the next group copy KV of a request that still runs. Returns whether that can be done."""
        source, channel, entry = self._groups.channels[attempt.group], self._groups.channels[group], request.entry
        order = _copy_order(request, way, self._roles.ends[attempt.group].source) if self._early else None
        if order is None:
            return False
        if way == "transfer" and not self._groups.send(source, order):
            return True  # its group is lost
        deadline = time.monotonic() + COPY_TIMEOUT
        needs, has = entry.reserved_tokens, entry.context_tokens
        copy = _Copy(request, attempt, group, channel.epoch, way, needs, has, deadline, follows)
        self._copies[attempt.wire_rid] = copy
        self._groups.send(channel, order)
        return True

    def copied(self, channel: Channel, message: CopiedKvOutput) -> None:
        """A group has the KV for which `begin` has asked, or as much as it could get."""
        copy = self._copies.get(message.rid or "")
        if copy is None or (copy.group, copy.epoch) != (channel.group, channel.epoch):
            return
        if message.missing > MOST_MISSING:
            self._later(copy, time.monotonic())
            self._failures += copy.way == "transfer" and not message.was_full
            if self._failures >= FAILURES:
                self._failures = 0
                self._roles.disable(f"KV of {FAILURES} requests in a row did not get to another group")
            return
        if 2 * message.missing < copy.request.entry.context_tokens:
            self._failures = 0
        del self._copies[copy.attempt.wire_rid]
        request = copy.request
        current = request.entry.attempt is copy.attempt and self._may_move(request)
        if not current or copy.group not in self._groups.router.having(request.entry.weights):
            return
        # In memory the next group finds all of it with the request.
        behind = 0 if copy.way == "memory" else request.entry.context_tokens - copy.context
        if behind > FEW and copy.follows < FOLLOWS:
            self._copy(request, copy.attempt, copy.group, copy.way, copy.follows + 1)
        else:
            self._hand_over(request, copy.group)

    def _may_move(self, request: SglangRequest) -> bool:
        # During a flush its KV may be from before it, and the next group may have followed already.
        finds_kv = _shares_kv(request) and not self._groups.flushing
        return finds_kv and self._requests.may_move(request)

    def _later(self, copy: _Copy, now: float) -> None:
        del self._copies[copy.attempt.wire_rid]
        progress = self._progress[copy.request]
        progress.not_before = now + RETRY[min(progress.failed_copies, len(RETRY) - 1)]
        progress.failed_copies += 1

    def _hand_over(self, request: SglangRequest, group: int) -> None:
        assert request.entry.attempt is not None
        progress = self._progress[request]
        progress.source, progress.last_token_at = request.entry.attempt.group, request.waits_since or time.monotonic()
        self._requests.hand_over(request, group)


def _shares_kv(request: SglangRequest) -> bool:
    """Whether the client lets other groups find the KV of this request."""
    custom = request.message.sampling_params.custom_params
    return not (isinstance(custom, dict) and custom.get("kevlar_shadow") is False)


def _copy_order(request: SglangRequest, way: KvPath, source: str) -> CopyKvEarlyReq | TransferKvReq | None:
    """What tells another group to copy the KV of this request before the request comes.

    None if a group can only find that KV with the request itrequest. ``source``: where SGLang's transfer is asked for
    it, if it goes that way.
    """
    attempt = request.entry.attempt
    if attempt is None or request.message.mm_inputs is not None or (context := context_of(request.message)) is None:
        return None
    (extra_key, cache_salt), tokens = context
    tokens.extend(request.entry.delivered)
    fields = {"rid": attempt.wire_rid, "extra_key": extra_key, "cache_salt": cache_salt, "tokens": tokens}
    if way == "transfer":
        return TransferKvReq(**fields, source=source, room=secrets.randbits(62))
    return CopyKvEarlyReq(**fields, arrives=way == "copies")
