"""What a server without a serving replica tells those around it. Nothing here does I/O or reads a clock.

A server that is alone holds its requests through a restart. One of a fleet (--fleet on) gives back what its router can
retry elsewhere, and keeps what a retry would lose or spread: streams that have begun, and suspects. SGLang-Kevlar's own
router needs neither: it learns of the outage from ``/ready``, and moves the requests itself if that helps them.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.group_lifecycle import GroupLifecycle

#: A warm standby or a reset is usually faster than this, and then no request needs a retry.
GIVE_BACK_AFTER_S = 5.0

GIVEN_BACK = Failure(
    503,
    f"no worker group of this server has served for {GIVE_BACK_AFTER_S:g} s: try another server",
    "no_group",
    RETRY_AFTER_S,
)


class ReplicaOutage:
    """Since when none of a server's replicas has served.

    A weight update is no outage. SGLang holds requests through it, and the other servers may be updating too.
    """

    def __init__(self) -> None:
        #: None while a replica serves or loads new weights, and before the first `observe`
        self._since: float | None = None
        #: whether a replica is only out of rotation, as in a drain, so that its requests still get tokens
        self._has_running_replica = False
        self._last_serving: list[GroupLifecycle] = []

    def observe(self, replicas: Collection[GroupLifecycle], now: float) -> None:
        serving = [replica for replica in replicas if replica.serves]
        self._last_serving = serving or self._last_serving
        self._has_running_replica = any(replica.is_up_to_date for replica in replicas)
        is_updating = any(replica.state == "joining" for replica in self._last_serving)
        if serving or is_updating:
            self._since = None
        elif self._since is None:
            self._since = now

    def duration_s(self, now: float) -> float | None:
        """None if there is no outage."""
        return None if self._since is None else now - self._since

    def lost_for_s(self, now: float) -> float | None:
        """The duration of an outage in which no request makes progress; None at other times."""
        return None if self._has_running_replica else self.duration_s(now)

    def gives_back(self, now: float) -> bool:
        """Whether a server of a fleet refuses the requests that its router can retry."""
        return self._since is not None and now - self._since >= GIVE_BACK_AFTER_S


def stays_as_suspect(standing: SuspectState) -> bool:
    """Whether a request waits for its trial here. On another server it would begin without strikes."""
    return standing not in (SuspectState.FREE, SuspectState.PACED)


def as_told_to_routers(failure: Failure) -> Failure:
    """Routers send a request that got status 500 to the next server, whatever ``x-should-retry`` says.

    A poison request whose crashes are far apart ends at --max-redirects.
    """
    return replace(failure, status=400) if failure.kind in ("poison", "redirect_limit") else failure
