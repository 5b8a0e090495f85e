"""Reports what the migration of a relayed request has cost: its stall, and its reused and recomputed tokens.

The router has no tokenizer, so the counts are the new worker's. A request whose worker reports none adds to neither.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.http_common import response_marks
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.router.relay.resume import prompt_usage
from sglang_kevlar.router.relay.resume.prompt_usage import PromptUsage
from sglang_kevlar.router.relay.resume.usage import wants_usage
from sglang_kevlar.router.workers.http import parsed
from sglang_kevlar.router.workers.server_info import ServerFacts

#: Ollama's routes report no cached tokens, and a resume prefills through them before it uses ``/generate``.
_COUNTED_PATHS = ("/generate", "/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses")
_HAS_USAGE = re.compile(rb'"(?:prompt|input)_tokens"')
_EVENT_DATA = re.compile(rb"(?m)(?<=^data: )\{.*")


class MigrationReport:
    """Belongs to one attempt of a request that has migrated, and calls `FailoverEvents.resumed` at most once.

    A resume may take several requests, and each may recompute tokens. Only the first to respond shows what was reused:
    the later ones also find the KV that the first has recomputed.
    """

    def __init__(self, events: FailoverEvents, entry: Entry, path: str, facts: ServerFacts) -> None:
        """``path``: of the client's request. ``facts``: of the new worker."""
        self._events, self._entry, self._path, self._facts = events, entry, path, facts
        self._redirects = entry.redirects
        # If no worker had started the request, no work was lost.
        self._is_counted = entry.ever_started and path in _COUNTED_PATHS
        #: identifies the first request that has responded
        self._first: object | None = None
        self._usage = PromptUsage(0, None)
        #: the recomputed tokens of each later request
        self._later: dict[object, int] = {}
        #: whether that request reports its cached tokens by its end, at the latest
        self._will_report = False
        #: when the client got its next token; None until then
        self._resumed_at: float | None = None
        self._last_output_at: float | None = None
        #: False for a response that is not streamed, whose stall the router cannot tell from its generation
        self._shows_tokens = True
        self._is_closed = False

    def reader(self, path: str, body: Mapping[str, Any]) -> Callable[[bytes], None]:
        """A function for the events of one request to the worker. Call it before the client gets those events."""
        facts, request = self._facts, object()
        will_report = prompt_usage.reports_cache(facts) and (path == "/v1/responses" or wants_usage(body, facts))

        def read(events: bytes) -> None:
            if self._is_closed or not self._is_counted:
                return
            if self._first is None:
                self._first, self._will_report = request, will_report
            for data in _EVENT_DATA.findall(events) if _HAS_USAGE.search(events) else ():
                if (usage := prompt_usage.of_response(parsed(data), facts, is_event=True)) is None:
                    continue
                if self._first is request and self._usage.cached is None:
                    self._usage = usage
                elif self._first is not request and usage.recomputed is not None:
                    self._later[request] = usage.recomputed
            self._close_if_complete()

        return read

    def counts_reader(self) -> Callable[[int, int], None]:
        """A function for the recomputed and restored tokens that a worker reports when it resumes from a record."""
        self._will_report = True

        def read(recomputed: int, restored: int) -> None:
            tokens, cached = self._usage  # each choice reports its own
            self._usage = PromptUsage(tokens + recomputed + restored, (cached or 0) + restored)
            self._close_if_complete()

        return read

    def read_body(self, body: bytes) -> None:
        """Read a response that is not streamed."""
        if self._is_counted:
            self._usage = prompt_usage.of_response(parsed(body), self._facts, is_event=False) or self._usage

    def marked_events(self, events: bytes) -> bytes:
        """`marked` for each of a stream's events."""
        return _EVENT_DATA.sub(lambda data: self.marked(data[0]), events) if self._path == "/generate" else events

    def marked(self, data: bytes) -> bytes:
        """Add the failover's counts to the JSON response of a ``/generate`` that was sent again from its start."""
        response = parsed(data) if self._path == "/generate" else None
        choices = response if isinstance(response, list) else [response]
        if not all(isinstance(each, dict) and isinstance(each.get("meta_info"), dict) for each in choices):
            return data
        for choice in filter(None, choices):
            counts = {"redirects": self._redirects}
            if (usage := prompt_usage.of_meta_info(choice["meta_info"])) and usage.recomputed is not None:
                counts["recomputed_tokens"] = usage.recomputed if self._is_counted else 0
            response_marks.in_meta_info(choice["meta_info"], counts)
        return msgspec.json.encode(response)

    def on_resumed(self, last_output_at: float | None = None, held_back_s: float | None = 0.0) -> None:
        """The client has its next token. See ``last_output_at`` and ``late`` of `FailoverEvents.resumed`."""
        if self._resumed_at is None:
            self._resumed_at = clock.monotonic() - (held_back_s or 0.0)
            self._last_output_at = last_output_at
            self._shows_tokens = held_back_s is not None
        self._close_if_complete()

    @property
    def _recomputed(self) -> int:
        """0 unless the first request has reported, since the others may have found its KV."""
        first = self._usage.recomputed
        return 0 if first is None else first + sum(self._later.values())

    def _close_if_complete(self) -> None:
        if self._is_open:
            self._events.recomputed(self._entry.rid, self._recomputed)
        if self._resumed_at is not None and (self._usage.cached is not None or not self._will_report):
            self.close()

    def close(self) -> None:
        """Report what is known by now."""
        if self._is_open and self._resumed_at is not None:
            reused = self._usage.cached or 0
            late_s = clock.monotonic() - self._resumed_at if self._shows_tokens else None
            self._events.resumed(self._entry.rid, self._recomputed, reused, late_s, self._last_output_at)
        self._is_closed = True

    @property
    def _is_open(self) -> bool:
        """A request that has migrated again belongs to a later failover."""
        return not self._is_closed and self._entry.redirects == self._redirects
