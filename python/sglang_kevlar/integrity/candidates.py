"""Collects the contexts of one worker group that are worth a KV audit, and chooses the next audit."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from sglang_kevlar.integrity.budget import Account, Budget
from sglang_kevlar.integrity.scores import Scores

#: how many tokens at the end of a context a probe scores
SCORED_TOKENS = 32
#: what a probe that hits the cache computes: the scored tokens, and the one before them
CACHED_PROBE_TOKENS = SCORED_TOKENS + 1
#: shorter contexts have too little cached KV to be worth an audit
MIN_CONTEXT_TOKENS = 96
#: how many shared prefixes of a group are tracked
MAX_PREFIXES = 64
#: A prefix that no request has used for this long may have been evicted, and a probe of it would be a full prefill.
RECENT_S = 30.0
#: Only a prefix with a baseline can show a change, so its hits count so many times when a recheck is chosen.
BASELINE_WEIGHT = 4
#: a response has collapsed if it ends with this many equal tokens
COLLAPSED_TOKENS = 16

#: Why a request's own context is audited, the strongest sign first. No sign is a verdict: healthy models loop too.
Sign = Literal["collapsed", "migrated", "finished"]
_SIGNS: tuple[Sign, ...] = ("collapsed", "migrated", "finished")


@dataclass(frozen=True)
class Context:
    """Tokens of a real request, with everything else that identifies their KV."""

    tokens: array[int]
    lora_id: str | None = None
    extra_key: str | None = None
    cache_salt: str | None = None
    #: the attention DP rank that has the KV
    dp_rank: int | None = None
    #: hash of the prompt's first block, by which requests with the same prefix are found on other groups
    first_block: int | None = None


@dataclass(eq=False)
class SharedPrefix:
    """A prefix that requests have found in the cache. All times are monotonic."""

    #: the prefix, followed by some tokens of the first request that found it
    context: Context
    used_at: float
    #: cache hits since the last recheck, and since the last audit
    hits_since_recheck: int = 0
    hits_since_audit: int = 0
    #: what the last probe on the cached KV returned, and when
    baseline: Scores | None = None
    rechecked_at: float = 0.0
    #: how many tokens of ``context`` the last audit without a finding covered, and when
    verified_tokens: int = 0
    verified_at: float = 0.0


@dataclass(frozen=True)
class Audit:
    """A KV audit that is due."""

    context: Context
    #: None for an audit that an operator has asked for
    account: Account | None
    prefix: SharedPrefix | None = None


def has_collapsed(output_ids: Sequence[int]) -> bool:
    return len(output_ids) >= COLLAPSED_TOKENS and len(set(output_ids[-COLLAPSED_TOKENS:])) == 1


class Candidates:
    def __init__(self) -> None:
        self._prefixes: dict[tuple[int, int | None], SharedPrefix] = {}
        #: the latest request with each sign, and when it was seen
        self._requests: dict[Sign, tuple[Context, float]] = {}

    def count_hit(self, key: tuple[int, int | None], now: float) -> bool:
        """Count a cache hit of the prefix with this hash and DP rank. Returns False if `add_prefix` must come first."""
        if (prefix := self._prefixes.get(key)) is None:
            return False
        prefix.used_at = now
        prefix.hits_since_recheck += 1
        prefix.hits_since_audit += 1
        return True

    def add_prefix(self, key: tuple[int, int | None], context: Context, now: float) -> None:
        """In a full table, a prefix that is no longer used goes first, and then one that was hit only once."""
        if len(self._prefixes) >= MAX_PREFIXES:
            del self._prefixes[min(self._prefixes, key=lambda each: _worth(self._prefixes[each], now))]
        self._prefixes[key] = SharedPrefix(context, now)
        self.count_hit(key, now)

    def add_request(self, sign: Sign, context: Context, now: float) -> None:
        self._requests[sign] = context, now

    def next_audit(self, budget: Budget, now: float) -> Audit | None:
        """The most valuable audit that the budget allows. The caller runs it: it is not offered again."""
        return self._next_prefix(budget, now) or self._next_request(budget, now)

    def next_recheck(self, budget: Budget, now: float) -> SharedPrefix | None:
        """The prefix with the most hits since its last recheck, if the budget allows one."""
        prefix = max(self._recent(now), key=_recheck_value, default=None)
        if prefix is None or not prefix.hits_since_recheck or budget.balance(Account.RECHECKS) < CACHED_PROBE_TOKENS:
            return None
        prefix.hits_since_recheck = 0
        return prefix

    def on_demand(self) -> list[Audit]:
        """The audits for an operator, whatever they cost: of the most used prefix, and of the most suspect request."""
        audits = []
        if self._prefixes:
            prefix = max(self._prefixes.values(), key=lambda each: (each.hits_since_audit, each.used_at))
            prefix.hits_since_audit = 0
            audits.append(Audit(prefix.context, None, prefix))
        if sign := next((sign for sign in _SIGNS if sign in self._requests), None):
            audits.append(Audit(self._requests.pop(sign)[0], None))
        return audits

    def forget(self, prefix: SharedPrefix) -> None:
        self._prefixes = {key: other for key, other in self._prefixes.items() if other is not prefix}

    def _recent(self, now: float) -> list[SharedPrefix]:
        return [prefix for prefix in self._prefixes.values() if now - prefix.used_at < RECENT_S]

    def _next_prefix(self, budget: Budget, now: float) -> Audit | None:
        """A prefix that is too long for the budget is audited from its start, twice as far each time."""
        prefix = max(self._recent(now), key=lambda each: each.hits_since_audit, default=None)
        if prefix is None or prefix.hits_since_audit < 2:
            return None
        tokens = prefix.context.tokens
        affordable = budget.balance(Account.PREFIXES) - CACHED_PROBE_TOKENS
        if affordable < min(len(tokens), max(MIN_CONTEXT_TOKENS, 2 * prefix.verified_tokens)):
            return None
        prefix.hits_since_audit = 0
        return Audit(replace(prefix.context, tokens=tokens[:affordable]), Account.PREFIXES, prefix)

    def _next_request(self, budget: Budget, now: float) -> Audit | None:
        """A weaker sign does not spend what a stronger one is waiting for."""
        self._requests = {sign: seen for sign, seen in self._requests.items() if now - seen[1] < RECENT_S}
        sign = next((sign for sign in _SIGNS if sign in self._requests), None)
        if sign is None or budget.balance(Account.REQUESTS) < len(self._requests[sign][0].tokens) + CACHED_PROBE_TOKENS:
            return None
        return Audit(self._requests.pop(sign)[0], Account.REQUESTS)


def _recheck_value(prefix: SharedPrefix) -> int:
    return prefix.hits_since_recheck * (1 if prefix.baseline is None else BASELINE_WEIGHT)


def _worth(prefix: SharedPrefix, now: float) -> tuple[bool, bool, float]:
    is_shared = prefix.hits_since_audit > 1 or prefix.verified_tokens > 0
    return now - prefix.used_at < RECENT_S, is_shared, prefix.used_at
