"""Limits audits to a share of the tokens that a worker group computes for clients."""

from __future__ import annotations

from enum import Enum

#: the longest context that an audit recomputes, and so the most that an account saves
MAX_CONTEXT_TOKENS = 8192
_MAX_SAVED_TOKENS = MAX_CONTEXT_TOKENS + 256


class Account(Enum):
    """Each kind of audit has its own part of the budget, so that expensive audits cannot starve cheap ones.

    The values are that part, and the tokens that the account starts with. Those pay for the smallest audit of a
    group's first shared prefix, and for its baseline. More would stall the streams of a slow, lightly loaded group.
    """

    RECHECKS = (0.40, 34)
    PREFIXES = (0.25, 130)
    REQUESTS = (0.25, 0)
    KNOWN_ANSWERS = (0.10, 0)


class Budget:
    """The accounts of one group. An audit starts only when its account has saved the expected cost."""

    def __init__(self, share: float) -> None:
        """``share``: --audit-share."""
        self._share = share
        self._earned = 0.0
        #: for each account, the value of `_earned` at which its balance was or will be zero
        self._empty_at = {account: -account.value[1] / account.value[0] for account in Account}

    def earn(self, computed_tokens: int) -> None:
        self._earned += self._share * computed_tokens

    def balance(self, account: Account) -> int:
        """Negative after an audit that cost more than expected: a cache miss, or a confirmation."""
        return int(min(_MAX_SAVED_TOKENS, (self._earned - self._empty_at[account]) * account.value[0]))

    def spend(self, account: Account, tokens: int) -> None:
        part = account.value[0]
        self._empty_at[account] = max(self._empty_at[account], self._earned - _MAX_SAVED_TOKENS / part) + tokens / part
