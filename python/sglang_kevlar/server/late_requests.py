"""Refuses the requests that reach a frontend while it shuts down (`http_common.graceful_shutdown`)."""

from __future__ import annotations

from collections.abc import Sequence

from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.http_common import connections
from sglang_kevlar.http_common.graceful_shutdown import SHUTTING_DOWN
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.server.plugin import ServerPlugin


def refuse_during_shutdown(ending: bool, outcome: RequestOutcome | None, plugins: Sequence[ServerPlugin] = ()) -> None:
    """During shutdown, raise InvalidRequestError for a new request. Its client gets 503."""
    if not ending or outcome is None or not connections.is_late():
        return
    if outcome.kept is not None and outcome.kept.recorded is not None:
        return  # not new: taken over from a frontend that has exited
    if any(plugin.admits_during_drain(outcome.headers) for plugin in plugins):
        return
    outcome.fail(SHUTTING_DOWN)
    raise InvalidRequestError(SHUTTING_DOWN.message)
