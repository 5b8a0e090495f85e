"""The canaries of a server: requests of its own making, which show whether a replica can run anything at all.

A replica with a bad GPU fails under any request, which then looks like poison. So a canary runs on a replica
before a suspect whose next failure could get it refused (`core.proof`). `server.canary` sends it.

A canary is of the suspect's type, and as long as the longest prompt that has run well on this server, so it serves for
any suspect. It is no longer, because many poison requests crash by their length alone. A canary of that length would
crash too and acquit them, and the router would take them to every server. It decodes as far as its suspects did between
two failures, and its prompt gives way to that output.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sglang_kevlar.core.evidence import EpochId
from sglang_kevlar.core.in_flight import InFlight

#: the limits of a canary's prompt; suspects wait for its prefill
MIN_PROMPT_TOKENS, MAX_PROMPT_TOKENS = 2, 4096
#: the limits of its output
MIN_OUTPUT_TOKENS, MAX_OUTPUT_TOKENS = 4, 1024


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
        #: the longest that have run well
        self._prompt_tokens = 0
        self._context_tokens = 0

    def lengths(self, decode_steps: int) -> tuple[int, int]:
        """The prompt and output tokens of a canary for a fault that may take so many steps."""
        output_tokens = min(decode_steps + MIN_OUTPUT_TOKENS, MAX_OUTPUT_TOKENS)
        prompt_tokens = min(self._prompt_tokens, self._context_tokens - output_tokens, MAX_PROMPT_TOKENS)
        return max(prompt_tokens, MIN_PROMPT_TOKENS), output_tokens

    def on_success(self, request: InFlight) -> None:
        entry = request.entry
        self._prompt_tokens = max(self._prompt_tokens, entry.prompt_tokens - entry.cached_tokens)
        self._context_tokens = max(self._context_tokens, entry.context_tokens)

    def before_strike(self, request: InFlight) -> None:
        """A request that has decoded for some steps, without any failure, shows a harmless length too."""
        if not request.entry.strikes and request.delivered_tokens > MIN_OUTPUT_TOKENS:
            self.on_success(request)

    def on_passed(self, epoch_id: EpochId) -> None:
        group, epoch = epoch_id
        self._passed[group] = epoch, self.running.pop(epoch_id).sent_at

    def has_passed(self, epoch_id: EpochId, since: float) -> bool:
        """Whether a canary that was sent at ``since`` or later has run well in this epoch."""
        group, epoch = epoch_id
        passed_in, sent_at = self._passed.get(group, (None, since))
        return passed_in == epoch and sent_at >= since
