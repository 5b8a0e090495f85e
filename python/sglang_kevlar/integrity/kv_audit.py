"""Tests cached KV: the end of a context is scored on that KV, and again on KV that is recomputed."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, replace

from sglang_kevlar.integrity.candidates import CACHED_PROBE_TOKENS, Context
from sglang_kevlar.integrity.probe import Ask, InconclusiveError, Probe
from sglang_kevlar.integrity.scores import HealthyLevel, Scores, difference

#: A routine audit recomputes its context in pieces of this size, because a prefill stalls the running streams. On a
#: GPU a piece should take about as long as a decode step, which is an estimate. A multiple of the usual page sizes.
PIECE_TOKENS = 256


@dataclass(frozen=True)
class Verdict:
    difference: float
    threshold: float
    is_corrupt: bool = False
    #: whether the corruption is only reported, because the healthy level could not be measured
    is_uncertain: bool = False


class KvAudit:
    """The audit of one context on one group. All methods raise InconclusiveError."""

    def __init__(self, ask: Ask, context: Context, level: HealthyLevel) -> None:
        self._ask = ask
        self._level = level
        self._probe = Probe(context, scored_after=len(context.tokens) - CACHED_PROBE_TOKENS)

    async def on_cached_kv(self) -> Scores:
        return await self._cached(self._probe)

    async def compare(self) -> Verdict | None:
        """The verdict if the KV is healthy. None if it is suspect, and `confirm` has to decide."""
        cached, clean = await self.on_cached_kv(), self._in_new_namespace()
        await self._prefill_in_pieces(clean)
        found, threshold = difference(cached, await self._fresh(clean)), self._level.threshold
        if found > threshold:
            return None
        self._level.add(found)
        return Verdict(found, threshold)

    async def confirm(self) -> Verdict:
        """Repeat the comparison with a control: the same cached probe on KV that was just recomputed.

        The control has all the rounding that caching causes for this context, and no corruption. If it differs about
        as much as the suspect KV does, the difference is healthy.
        """
        suspect = await self.on_cached_kv()
        clean = self._in_new_namespace()
        fresh = await self._fresh(replace(clean, is_cached_afterwards=True))
        control = difference(await self._cached(clean), fresh)
        found, threshold = difference(suspect, fresh), self._level.threshold
        is_corrupt = self._level.confirms(found, control)
        self._level.add(control if is_corrupt else found)
        return Verdict(found, threshold, is_corrupt)

    def _in_new_namespace(self) -> Probe:
        salt = f"kevlar-audit-{secrets.token_hex(16)}"
        return replace(self._probe, context=replace(self._probe.context, cache_salt=salt))

    async def _prefill_in_pieces(self, probe: Probe) -> None:
        """Put the start of the context into the radix tree, so that ``probe`` computes only the last piece."""
        for end in range(PIECE_TOKENS, probe.scored_after, PIECE_TOKENS):
            piece = replace(probe.context, tokens=probe.context.tokens[:end])
            scores = await self._ask(Probe(piece, scored_after=end - 2, is_cached_afterwards=True))
            if scores.cached_tokens < end - 2 * PIECE_TOKENS:
                return  # the tree does not keep the pieces, so each further one would begin at the start again

    async def _cached(self, probe: Probe) -> Scores:
        scores = await self._ask(probe)
        # Not all of the prefix: pages are matched whole, and hybrid models match only up to a checkpoint.
        if 2 * scores.cached_tokens < probe.scored_after:
            raise InconclusiveError("the context is not in the cache")
        return scores

    async def _fresh(self, probe: Probe) -> Scores:
        scores = await self._ask(probe)
        if not scores.is_finite:
            raise InconclusiveError("the context has NaN logits even without cached KV")
        return scores
