"""Cuts a sampled stream of a scripted server at its events, and judges each resumed response."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

from kevlar_testing.e2e.cut_streams import LiveWorker, cut_and_resume, resume_settings
from kevlar_testing.scripted.conversations import Message, message_of
from kevlar_testing.scripted.servers import ScriptedServer
from sglang_kevlar.router.relay.resume import probe
from sglang_kevlar.router.relay.resume.stream import CannotResumeError


@dataclass
class Tally:
    #: The response equals one that the model can give without a failure. "Near": its prompt had other whitespace.
    exact: int = 0
    near: int = 0
    #: descriptions of the responses that ended with an error, and of those that were wrong without one
    errors: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    #: what each client has received
    streams: list[bytes] = field(default_factory=list)


class Cuts:
    def __init__(self, server: ScriptedServer, **settings: Any) -> None:
        self.server, self.worker, self.settings = server, LiveWorker(server.url), resume_settings(**settings)
        asyncio.run(probe.probe(self.worker, self.settings))

    def run(self, path: str, request: dict[str, Any], outputs: list[str], every: int = 1, step: int = 1) -> Tally:
        """``every``: the distance between two cuts, in events. ``step``: the tokens of each event."""
        server, tally = self.server, Tally()
        server.set_script(outputs, step)
        events = self.worker.record(path, request, self.settings)
        ((_, first_output),) = server.take_log()
        resumed = []
        for cut in range(len(events) - 1, 0, -every):
            try:
                received = cut_and_resume(self.worker, path, request, events[:cut], self.settings).received
            except CannotResumeError as error:
                tally.errors.append(
                    f"after {events[cut - 1]!r}: {error!r} from {error.__cause__!r}; {server.take_log()}"
                )
                continue
            tally.streams.append(received)
            resumed.append((cut, message_of(path, received), *(server.take_log() or [("exact", first_output)])[-1]))
        expected: dict[str, Message] = {}
        for cut, message, fit, output in resumed:
            for each in {first_output, output if fit != "wrong" else first_output} - expected.keys():
                server.set_script([each])
                expected[each] = message_of(path, b"".join(self.worker.record(path, request, self.settings)))
            if message == expected[first_output] and fit != "near":  # also if nothing was left to generate
                tally.exact += 1
            elif message == expected.get(output):
                setattr(tally, fit, getattr(tally, fit) + 1)
            else:
                tally.wrong.append(
                    f"after {events[cut - 1]!r}: {message}, not {expected.get(output)}; {fit} {output!r}"
                )
        return tally
