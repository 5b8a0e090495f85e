"""What the core calls in the frontend: the clients' side, observability, and the hooks of features.

Every method is called on the event loop's thread. None is called for a token on the fast path.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from sglang_kevlar.core.evidence import EpochId
from sglang_kevlar.core.finish_reasons import Reason
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.core.recovery import Recovery

DiscardOutcome = Literal["done", "failed"]
#: What has become of a response. "saved": it is complete, or has resumed. "taken_back": our router or a sibling, which
#: has the client, has withdrawn the request, and knows the rest.
ResponseOutcome = Literal["saved", "lost", "aborted", "taken_back"]


class RequestHooks:
    """A feature's part in the life of requests and groups. The hooks are listed in the order of a request's life."""

    def place(self, request: InFlight) -> bool:
        """A request was submitted. Returns True if this hook dispatches the request itself, now or later."""
        return False

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        """``message`` is about to be sent to a group. It is this attempt's own copy, and may be changed."""

    def on_outputs(self, batch: Any, rows: Mapping[int, InFlight]) -> None:
        """These rows of an output batch are in the journal, and are about to be delivered."""

    def on_lent_output(self, message: Any, rows: Mapping[int, InFlight]) -> None:
        """An output of requests that are `InFlight.is_lent`. The hook journals it, and closes those that have ended.

        ``rows``: by their place in the output batch ``message``. Any other message has the one row 0.
        """

    def on_unjournaled_output(self, wire_rid: str, message: Any, row: int | None) -> None:
        """An output of no live attempt: of a fenced one, or of a request that a feature has sent by itself.

        ``row``: its place in the output batch ``message``. None if ``message`` is an abort.
        """

    def on_first_output(self, request: InFlight) -> None:
        """The current attempt has delivered its first output."""

    def on_message(self, channel: Channel, message: object) -> bool:
        """A group has sent a message that is no output. Returns True if the message was this hook's."""
        return False

    async def before_control(self, request: object) -> None:
        """A control request is about to go to the groups. End the feature's own requests, which clients cannot see."""

    def shadow_holder(self, group: int) -> int | None:
        """Placement hint: the group that has a replica of this group's KV, and so should get its requests."""
        return None

    async def send_backlog(self) -> bool:
        """Return True once the borrowed groups that hold this server's KV have all of it that exists now, that of
        finished requests too. Return False if none holds any. The caller limits the wait."""
        return False

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        """A group is ready. It serves a little later, when it is up to date."""

    def on_groups_changed(self) -> None:
        """The serving groups or their weights may have changed, or a flush has begun or ended."""

    def on_group_lost(self, group: int, epoch: int) -> None:
        """An epoch is fenced. Its requests migrate after this call."""

    def on_poison(self, digest: bytes, refusal: str, epochs: list[EpochId]) -> None:
        """The request with this `InFlight.digest` is to blame for the loss of these epochs, and is refused."""

    async def poll(self) -> None:
        """Called after each event, and at least every `failover.POLL_INTERVAL_S`, without the failover lock."""


@dataclass(kw_only=True)
class Abort:
    """The message that ends a request, or all whose ids begin with ``rid``. An engine has its own with these fields."""

    rid: str | None = None
    abort_all: bool = False
    finished_reason: Reason = None
    abort_message: str | None = None


class Clients(Protocol):
    """The side of the frontend that faces clients."""

    def finish_aborted(self, abort: Any) -> None:
        """Tell a client that its request was aborted, or refused with the reason in the `Abort`."""

    def forget_output(self, rid: str) -> None:
        """Drop what was collected for a response that starts again (`InFlight.may_start_again`)."""

    async def prepare_group(self, channel: Channel) -> str | None:
        """Give a new group the weights and adapters of the others, and note the weights' name in its lifecycle.

        Returns None, or the reason why the group must not serve.
        """

    def group_lost(self, group: int, epoch: int) -> None:
        """Stop waiting for replies from this epoch."""

    async def discard_kv(self) -> str | None:
        """Discard all cached KV, in every group and shadow, while requests run. Returns why that failed, or None."""


class RequestEvents(Protocol):
    """Records failovers for the log, the status and the metrics (`observability.events.FailoverEvents`)."""

    #: `Dispatcher.in_flight`
    requests: Mapping[str, InFlight]

    def failover(
        self, *, group: int, epoch: int, cause: str, kind: str, detect_ms: float, rids: Iterable[str], host: str = ""
    ) -> None: ...

    def recovered(self, group: int, epoch: int, recovery: Recovery) -> None: ...

    def held(self, rid: str) -> None: ...

    def waiting(self, reasons: Mapping[str, int]) -> None: ...

    def dispatched(self, rid: str) -> None: ...

    def redirected(self, rid: str, *, group: int, epoch: int, delivered_tokens: int) -> None: ...

    def moved(self, rid: str, *, from_group: int, group: int, epoch: int) -> None: ...

    def slowdown(self, group: int, epoch: int, factor: float, is_new_verdict: bool) -> None: ...

    def left_slow_group(self, rid: str, *, from_group: int, group: int) -> None: ...

    def refused(self, rid: str, kind: str, reason: str) -> None: ...

    def stays(self, rid: str) -> None: ...

    def gone(self, rid: str, ending: ResponseOutcome = "saved") -> None: ...

    def close(self) -> None: ...


class GroupMetrics(Protocol):
    """The metrics that the core updates (`observability.metrics`)."""

    def group(self, group: int, *, ready: bool, epoch: int) -> None: ...

    def formed(self, group: int, how: str, seconds: float) -> None: ...

    def left(self, group: int) -> None: ...

    def kv_discard(self, outcome: DiscardOutcome) -> None: ...
