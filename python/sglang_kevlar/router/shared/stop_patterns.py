"""Searches a resumed response for its ``stop_regex``, within a bound: all streams stall while the search runs."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable

from sglang_kevlar.router.shared.errors import CannotResumeError
from sglang_kevlar.upstream.cpu_timeout import call_with_timeout

#: CPU time for one search, and for all searches of one resume. An ordinary pattern takes microseconds for each token.
MAX_SEARCH_S, MAX_TOTAL_S = 0.1, 2.0


class StopPatterns:
    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns = list(patterns)
        self._left_s = MAX_TOTAL_S

    def __bool__(self) -> bool:
        return bool(self._patterns)

    def first_match(self, text: str, start: int = 0, ends_after: int = -1) -> str | None:
        """The first pattern with a match from ``start`` on that ends after ``ends_after``. Raises CannotResumeError."""
        return next((pattern for pattern in self._patterns if self.span(pattern, text, start, ends_after)), None)

    def span(self, pattern: str, text: str, start: int, ends_after: int) -> tuple[int, ...]:
        """The start and end of the first such match of ``pattern``; empty if there is none."""

        def search() -> tuple[int, ...]:
            matches = re.compile(pattern).finditer(text, start)
            return next((match.span() for match in matches if match.end() > ends_after), ())

        began = time.thread_time()
        found = call_with_timeout(MAX_SEARCH_S, search) if self._left_s > 0 else None
        self._left_s -= time.thread_time() - began
        if found is None:
            raise CannotResumeError("matching its stop_regex takes too long")
        return found
