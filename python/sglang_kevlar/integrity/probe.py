"""What a probe is, as the audits see it. `integrity.sglang_probes` sends probes to worker groups."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from sglang_kevlar.integrity.candidates import Context
from sglang_kevlar.integrity.scores import Scores


class InconclusiveError(Exception):
    """The audit shows nothing: its probe was interrupted or refused, or missed the cache. The text says why."""


@dataclass(frozen=True)
class Probe:
    context: Context
    #: The tokens after this position are scored. Only KV before this position is taken from the cache.
    scored_after: int
    decode_steps: int = 0
    #: whether its KV stays in the group's radix tree; it never reaches a persistent pool's hashes or a shadow
    is_cached_afterwards: bool = False
    temperature: float = 0.0


class Ask(Protocol):
    async def __call__(self, probe: Probe) -> Scores:
        """Run a probe on one worker group. Raises InconclusiveError."""
