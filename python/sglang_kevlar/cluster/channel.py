"""The channel to one epoch of a remote group, carried by the group's session."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sglang.srt.managers.load_snapshot import LoadSnapshot

from sglang_kevlar.cluster import wire
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import CannotSendError, Place, QueuedChannel

#: Limit of queued outputs. A frontend that exceeds it cannot keep up, and fences the group.
MAX_WAITING = 65_536


class SessionChannel(QueuedChannel):
    """The frontend's session with the group puts received messages into this channel, decoded and in order.

    The gateway reports a group as ready only after the group has connected to the gateway.
    """

    remote = True

    def __init__(
        self,
        lifecycle: GroupLifecycle,
        place: Place,
        send: Callable[[bytes], None],
        load: Callable[[], LoadSnapshot | None],
        is_primary: Callable[[], bool] = lambda: False,
        may_change: bool = True,
    ) -> None:
        """``send``: sends a payload. It may raise CannotSendError, and ends the session if the group stops reading.
        ``load``: returns the group's last load report.
        ``is_primary``: whether this frontend is the first of those that the group has joined.
        ``may_change``: whether the primary frontend may send control requests that change the group.
        """
        super().__init__(lifecycle, place)
        self._send = send
        self._load = load
        self._is_primary = is_primary
        self._may_change = may_change

    def assigns_shadow(self) -> bool:
        return self._is_primary()

    def send(self, message: Any) -> None:
        if self.closed:
            return
        try:
            payload = wire.encode(message)
        except wire.NotEncodableError as reason:
            raise CannotSendError(str(reason)) from reason
        self._send(payload)

    def refusal(self, message: Any) -> str | None:
        kind = type(message)
        if not wire.reads(message) and not (self._may_change and self._is_primary()):
            only = "only from the first frontend of its --join, and not from one with --peers"
            return f"worker group {self.group} takes {kind.__name__} {only}"
        try:
            wire.encode(message)
        except wire.NotEncodableError as reason:
            return f"worker group {self.group} is on another host: {reason}"
        return None

    def put(self, message: Any) -> bool:
        return len(self._waiting) < MAX_WAITING and super().put(message)

    def load(self) -> LoadSnapshot | None:
        return self._load()
