"""Admits as many client connections as there are file descriptors for (`descriptors`).

A connection beyond that is *surplus*. It may carry one health check or admin call, and any other request gets 503.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.http_common import descriptors
from sglang_kevlar.http_common.error_formats import Framing, error_body
from sglang_kevlar.http_common.http_protocol import (
    HttpProtocol,
    RefusedHeadError,
    close_longest_idle,
    with_connection_close,
)

logger = logging.getLogger(__name__)

RETRY_AFTER_S = 1
#: Refusals are logged at most this often.
LOG_INTERVAL_S = 10.0
_FAILURE = Failure(503, "the server has no file descriptors left for more clients: try again later", "queue_full")
_BODY = error_body(Framing.OPENAI, _FAILURE)
_HEADERS = f"content-type: application/json\r\nretry-after: {RETRY_AFTER_S}\r\n"


@dataclass
class _Rules:
    descriptors_per_client: int = 1
    admin_paths: frozenset[str] = frozenset()
    on_refused: Callable[[str], None] = lambda kind: None


_rules = _Rules()
_admitted: set[LimitedConnection] = set()
#: The surplus connections that carry no request that is being served, the oldest first.
_surplus: OrderedDict[LimitedConnection, None] = OrderedDict()
_next_log_at = 0.0


def configure(admin_paths: frozenset[str], on_refused: Callable[[str], None]) -> None:
    """``on_refused``: gets the kind of the failure."""
    global _rules
    _rules = _Rules(1, admin_paths, on_refused)


def count_worker_connections() -> None:
    """Count two descriptors for a client, whose request needs a connection to a worker too. Call after `configure`."""
    _rules.descriptors_per_client = 2


class LimitedConnection(HttpProtocol):
    _descriptor = 0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._descriptor = transport.get_extra_info("socket").fileno()
        descriptors.note_client(self._descriptor)
        budget = descriptors.budget()
        if self._fits(budget, margin=2 * budget.reserve):
            _admitted.add(self)
        else:
            self._arrive_in_shortage(budget)

    def _arrive_in_shortage(self, budget: descriptors.Budget) -> None:
        _admitted.difference_update(close_longest_idle(keep=1))  # the newest is this one
        if self._fits(budget):
            _admitted.add(self)
            return
        _surplus[self] = None
        if len(_surplus) > budget.reserve:  # the newest may be an operator's, and the oldest has had its time
            oldest, _ = _surplus.popitem(last=False)
            oldest._turn_away()
            oldest.transport.close()

    def _fits(self, budget: descriptors.Budget, margin: int = 0) -> bool:
        """Whether this connection can be admitted, with ``margin`` descriptors to spare."""
        needed = (len(_admitted) + 1) * _rules.descriptors_per_client
        return needed + margin <= budget.for_clients and self._descriptor + margin < budget.ceiling

    def on_headers_complete(self) -> None:
        if self in _surplus:
            self._admit_or_refuse()
        super().on_headers_complete()

    def _admit_or_refuse(self) -> None:
        """Raises RefusedHeadError."""
        if self._fits(descriptors.budget()):
            _admitted.add(self)
        elif self._is_exempt():
            self.app = with_connection_close(self.app)
        else:
            self._turn_away()
            raise RefusedHeadError
        del _surplus[self]

    def _is_exempt(self) -> bool:
        """Probes, and the polls of a router in front, must not take a busy server for a broken one."""
        path = self.url.partition(b"?")[0].decode("latin-1")
        is_admin = path in _rules.admin_paths or path.startswith("/kevlar/")
        return is_admin or self.parser.get_method() not in (b"POST", b"PUT")

    def _turn_away(self) -> None:
        global _next_log_at
        if self._is_refused:
            return
        self._close_with(HTTPStatus.SERVICE_UNAVAILABLE, _HEADERS, _BODY)
        _rules.on_refused(_FAILURE.kind)
        if (now := clock.monotonic()) >= _next_log_at:
            _next_log_at = now + LOG_INTERVAL_S
            said = "Refusing clients with 503: this process has no file descriptors for more than %d connections (%s)"
            logger.warning(said, len(_admitted), descriptors.advice())

    def handle_websocket_upgrade(self) -> None:
        _admitted.discard(self)  # another protocol learns when the connection is lost
        super().handle_websocket_upgrade()

    def connection_lost(self, exc: Exception | None) -> None:
        _admitted.discard(self)
        _surplus.pop(self, None)
        super().connection_lost(exc)
