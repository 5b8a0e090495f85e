"""Lets requests resume although a trainer has updated the weights under them.

Any other request keeps its weights to its end. One that is paused for an update continues on the new weights, as in
SGLang, and so it does after a crash. `core.version_spans` keeps its ``weight_versions`` true.
"""

from __future__ import annotations

from typing import Any

from sglang_kevlar.core.dispatcher import Dispatcher
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.journal import Entry, Journal
from sglang_kevlar.core.weights_name import WeightsName

OLDER_KV = "its KV cache from before an in-place weight update was recomputed with the new weights"


def span_update(dispatcher: Dispatcher[Any], weights: WeightsName, keeps_kv: bool) -> None:
    """Let the requests on the current weights continue on ``weights``. Call this before `Journal.weights` changes.

    ``keeps_kv``: generation is paused in place.
    """
    journal = dispatcher.journal
    requests = [request for request in dispatcher.in_flight.values() if request.entry.weights == journal.weights]
    for request in requests:
        _continue_on(journal, request, weights, keeps_kv)
    for call in dispatcher.calls:
        if call.weights == journal.weights:
            call.weights = weights
            call.identity = None
    dispatcher.waiting.requeue([request.entry.rid for request in requests if request.entry.attempt is None])


def _continue_on(journal: Journal, request: InFlight, weights: WeightsName, keeps_kv: bool) -> None:
    entry, group = request.entry, request.ran_on
    if group is not None and group.has_replaced_weights and entry.versions:
        if weights == entry.weights:
            return  # it stays on the replaced files
        # Its scheduler has reported the version that those files were taken for.
        first_token, _ = entry.versions[-1]
        journal.note_version(entry, group.identity.label, first_token)
    journal.span_update(entry, weights, keeps_kv)
    if not entry.started:  # on a group that has yet to recompute it
        _mark_if_kv_is_lost(journal, entry)


def _mark_if_kv_is_lost(journal: Journal, entry: Entry) -> None:
    """For a request that has yet to resume."""
    if entry.has_older_kv and entry.delivered:
        journal.add_mark(entry, "approximate", OLDER_KV)


class SpannedUpdateHooks(RequestHooks):
    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        _mark_if_kv_is_lost(self._journal, request.entry)
