"""When a device or node that has failed is tested again, and when it is trusted again. Reads no clock."""

from __future__ import annotations

from sglang_kevlar.core.backoff import Backoff

#: the first and the longest time between two tests of a quarantined device
RETEST_BACKOFF_S = (5.0, 600.0)
#: In its first quarantine, one passed test is enough. In the second, a device must keep passing for the first of these
#: times, and in each further one for twice as long, up to the second.
PROBATION_S = (600.0, 86_400.0)
#: A device that has worked for this long has a clean record again.
FORGIVE_AFTER_S = 7 * 86_400.0


class Quarantine:
    def __init__(self) -> None:
        #: empty unless the device is quarantined
        self.reason = ""
        #: infinite unless the device is quarantined
        self.next_test_at = float("inf")
        self._retests = Backoff(*RETEST_BACKOFF_S)
        self._probation_s = 0.0
        self._passing_since: float | None = None
        self._lifted_at = float("-inf")

    def on_failure(self, reason: str, now: float) -> None:
        if not self.reason:
            shortest, longest = PROBATION_S
            has_flapped = now - self._lifted_at < FORGIVE_AFTER_S
            self._probation_s = min(longest, max(shortest, 2 * self._probation_s)) if has_flapped else 0.0
            self._retests = Backoff(*RETEST_BACKOFF_S)
        self.reason, self._passing_since = reason, None
        self.on_inconclusive(now)

    def on_inconclusive(self, now: float) -> None:
        if self.reason:
            self.next_test_at = now + self._retests.failed(0.0)

    def on_success(self, now: float) -> None:
        if not self.reason:
            return
        if self._passing_since is None:
            self._passing_since = now
        if now - self._passing_since >= self._probation_s:
            self.reason, self.next_test_at, self._lifted_at = "", float("inf"), now
        else:
            self.on_inconclusive(now)
