"""Hands requests over from groups that compute prompts to groups that go on with the answers (``--prefill-groups``).

First the next group copies the KV of the request, while the old one goes on making tokens. Then the request moves, and
only the KV of the last few tokens is left to copy. `kv.disaggregation.roles` decides when and where to.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from dataclasses import dataclass

from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import HandedOver, InFlight
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.kv.disaggregation.roles import MOST_MISSING, role_for, successor
from sglang_kevlar.kv.disaggregation.transfer_paths import KvPath
from sglang_kevlar.observability.events import HandoffRecord
from sglang_kevlar.worker.messages import CopiedKvOutput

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

    request: InFlight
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


class Handoffs:
    """All methods are called in a turn of `core.failover`."""

    def __init__(self, requests: Dispatcher, groups: ConnectedGroups, record: HandoffRecord, early: bool) -> None:
        """``early``: whether groups can copy KV before its request comes."""
        self._requests = requests
        self._groups = groups
        self._early = early
        self.record = record
        #: by the id of the request in its old group
        self._copies: dict[str, _Copy] = {}
        #: how many copies in a row did not arrive
        self._failures = 0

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

    def begin(self, request: InFlight, too_large: dict[tuple[int, WeightsName], int] | None = None) -> None:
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
        if len(self._copies) >= COPIES or request.stays_until > time.monotonic():
            return
        coming: Counter[int] = Counter()
        for copy in self._copies.values():
            coming[copy.group] += copy.tokens
        having = self._groups.router.having(entry.weights)
        ways = {group: way for group in having if (way := self._groups.kv_path(attempt.group, group)) is not None}
        group = successor(entry, {group: having[group] for group in ways}, roles, coming)
        if group is None:
            if too_large is not None:
                too_large[kind] = entry.reserved_tokens
            return
        if not self._copy(request, attempt, group, ways[group]) and ways[group] == "memory":
            self._hand_over(request, group)  # the next group finds the KV there when the request comes

    def _copy(self, request: InFlight, attempt: Attempt, group: int, way: KvPath, follows: int = 0) -> bool:
        """Let the next group copy KV of a request that still runs. Returns whether that can be done."""
        source, channel, entry = self._groups.channels[attempt.group], self._groups.channels[group], request.entry
        order = request.copy_early(way, source.kv.source) if self._early else None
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
                self._groups.drop_roles(f"KV of {FAILURES} requests in a row did not get to another group")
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

    def went_on(self, request: InFlight, now: float) -> None:
        """A request that was handed over has its next token. To be called before its wait for the next one begins."""
        handed, request.handed_over = request.handed_over, None
        assert handed is not None
        self.record.went_on(handed.group, now - handed.since, request.recomputed_now)

    def _may_move(self, request: InFlight) -> bool:
        # During a flush its KV may be from before it, and the next group may have followed already.
        finds_kv = request.leaves_kv and not self._groups.flushing
        return finds_kv and self._requests.may_move(request)

    def _later(self, copy: _Copy, now: float) -> None:
        del self._copies[copy.attempt.wire_rid]
        request = copy.request
        request.stays_until = now + RETRY[min(request.failed_copies, len(RETRY) - 1)]
        request.failed_copies += 1

    def _hand_over(self, request: InFlight, group: int) -> None:
        assert request.entry.attempt is not None
        handed = HandedOver(request.entry.attempt.group, request.waits_since or time.monotonic())
        self._requests.hand_over(request, group)
        request.handed_over = handed
