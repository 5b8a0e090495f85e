"""The canaries of a server: requests of its own making, which show whether a replica can run anything at all.

A replica with a bad GPU fails under any request, which then looks like poison. So a canary runs on a replica
before a suspect whose next failure could get it refused (`core.proof`). `server.canary` sends it.

A canary is of the suspect's type, and as long as the longest prompt that has run well on this server, so it serves for
any suspect. It is no longer, because many poison requests crash by their length alone. A canary of that length would
crash too and acquit them, and the router would take them to every server.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sglang_kevlar.core.evidence import EpochId
from sglang_kevlar.core.in_flight import InFlight

#: the limits of a canary's prompt; suspects wait for its prefill
MIN_PROMPT_TOKENS, MAX_PROMPT_TOKENS = 2, 4096
OUTPUT_TOKENS = 4


class Canary(NamedTuple):
    #: those that wait for it
    suspects: Sequence[InFlight]
    sent_at: float


class Canaries:
    def __init__(self) -> None:
        #: at most one in each epoch
        self.running: dict[EpochId, Canary] = {}
        #: by group: the epoch of the last canary that has passed, and when that was sent
        self._passed: dict[int, tuple[int, float]] = {}
        #: the length of the next canary
        self.prompt_tokens = MIN_PROMPT_TOKENS

    def on_success(self, request: InFlight) -> None:
        entry = request.entry
        tokens = min(entry.prompt_tokens - entry.cached_tokens, entry.context_tokens - OUTPUT_TOKENS, MAX_PROMPT_TOKENS)
        self.prompt_tokens = max(self.prompt_tokens, tokens)

    def before_strike(self, request: InFlight) -> None:
        """A request that has come further than a canary would, without any failure, shows a harmless length too."""
        if not request.entry.strikes and request.delivered_tokens > OUTPUT_TOKENS:
            self.on_success(request)

    def on_passed(self, epoch_id: EpochId) -> None:
        group, epoch = epoch_id
        self._passed[group] = epoch, self.running.pop(epoch_id).sent_at

    def has_passed(self, epoch_id: EpochId, since: float) -> bool:
        """Whether a canary that was sent at ``since`` or later has run well in this epoch."""
        group, epoch = epoch_id
        passed_in, sent_at = self._passed.get(group, (None, since))
        return passed_in == epoch and sent_at >= since
