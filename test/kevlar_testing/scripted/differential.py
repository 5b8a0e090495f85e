"""Compares resumed responses with the worker's own uncut stream, for seeded tool calls with hard strings."""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from kevlar_testing.e2e.cut_streams import LiveWorker, RecordingClient, cut_and_resume, split_events
from kevlar_testing.scripted import conversations
from kevlar_testing.scripted.conversations import CHAT, TOOL, kinds_of, message_of
from kevlar_testing.scripted.cuts import Cuts
from kevlar_testing.scripted.families import Call
from sglang_kevlar.router.relay.resume.chat_resume import NotApplicableError
from sglang_kevlar.router.relay.resume.stream import CannotResumeError

#: Whole values that a parser may decode, convert or trim.
HARD_STRINGS = (
    *('{\n  "version": 1.10,\n  "tags": ["a"]\n}\n', "[1,2]", '"word"', "'word'", '"""Doc."""'),
    *(
        "null",
        "None",
        "true",
        "3.10",
        "007",
        "1e5",
        "",
        " ",
        "ends with newlines\n\n",
        "\nbegins with one",
        "  x = 1  ",
    ),
)
#: Parts of generated values.
FRAGMENTS = (
    *(
        "\n",
        "\n\n",
        "\r\n",
        "\t",
        "  ",
        '"',
        "'",
        "\\",
        "\\n",
        "\\u00e9",
        "é",
        "🎉",
        "日本",
        "&amp;",
        "<",
        ">",
        "</div>",
    ),
    *("{", "}", "]", ",", ": ", "1.10", "null", "def f(x):", 'print("a")', "a < b && c", "$HOME", "`", "%s", "name"),
)
#: Arguments of other types, of which a call gets one.
_OTHER_ARGUMENTS = (
    *(("mode", 644), ("backup", True), ("tags", ["a b", "1.10"]), ("meta", {"depth": 2, "name": "x y"})),
    *(("owner", "root"), ("owner", None), ("note", "plain words"), ("note", 5)),
    *(("range", {"start": 1}), ("lines", {"start": 2}), ("version", "3.10"), ("version", "latest")),
    *(("owner", '"word"'), ("owner", "null"), ("note", '"word"')),
)


@dataclass
class Outcomes:
    right: int = 0
    #: descriptions of the cuts that ended with an error, and of those that ended with another message and no error
    errors: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)

    @property
    def cuts(self) -> int:
        return self.right + len(self.errors) + len(self.wrong)


class _WorkerWithoutReplay(LiveWorker):
    """Refuses to generate a delivered call again, which the scripted model would repeat and a real one would not.

    The model itself refuses to repeat a response from its start.
    """

    path: str
    client: RecordingClient

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        received = split_events(self.client.received)
        if path == CHAT and any("name" in kinds_of(self.path, event) for event in received):
            raise NotApplicableError("the test refuses a replay")
        await super().stream(path, body, take, is_probe)


class Differential:
    def __init__(self, cuts: Cuts, seed: int) -> None:
        self._server, self._settings = cuts.server, cuts.settings
        self._worker = _WorkerWithoutReplay(cuts.server.url)
        self._random = random.Random(f"{seed} {cuts.server.name}")
        self._hard_strings = itertools.cycle(self._random.sample(HARD_STRINGS, len(HARD_STRINGS)))
        self._others = itertools.cycle(self._random.sample(_OTHER_ARGUMENTS, len(_OTHER_ARGUMENTS)))

    def run(self, path: str, turns: int) -> Outcomes:
        """Each turn is cut in each of its parts, once and twice. One more turn has tools and calls none."""
        outcomes = Outcomes()
        self._run_turn(path, [], outcomes)
        for _ in range(turns):
            self._run_turn(path, [self._call(), self._call()], outcomes)
        return outcomes

    def _call(self) -> Call:
        generated = "".join(self._random.choices(FRAGMENTS, k=self._random.randint(1, 8)))
        strings = self._random.sample([next(self._hard_strings), generated], 2)
        arguments = [*zip(("path", "text"), strings, strict=True), next(self._others)]
        return TOOL, dict(self._random.sample(arguments, len(arguments)))

    def _output(self, calls: list[Call]) -> str:
        return self._server.family.output("Two files are due, as a < b.", "I will write [both] now.", calls)

    def _run_turn(self, path: str, calls: list[Call], outcomes: Outcomes) -> None:
        server, worker, output = self._server, self._worker, self._output(calls)
        request = conversations.request(path, server.family, has_tools=True)
        server.set_script([output])
        expected = message_of(path, b"".join(worker.record(path, request, self._settings)))
        # GLM's parsers miss the closing tag after a value that ends with "<". Such a turn is not counted, but a
        # resume may still give only the message of the stream, the model's own strings, or an error.
        is_garbled = "</arg_value>" in json.dumps(expected.calls)
        respelled = [self._output(each) for each in _respelled(calls, [values for _, values in expected.calls])]
        respelled += [server.family.in_templates_form(output)]
        server.set_script([output], respelled=respelled, repeats=False)
        events = worker.record(path, request, self._settings)
        for positions in _cuts_by_part(path, events):
            # The resuming worker sends an event for each token, or for each part of a call.
            for later_cuts in ((), (self._random.randint(1, len(events)),)):
                cut = self._random.choice(positions)
                worker.path, worker.client = path, RecordingClient()
                where = f"{output!r} cut after {events[cut - 1]!r}, and after {later_cuts} more events"
                try:
                    cut_and_resume(worker, path, request, events[:cut], self._settings, later_cuts, worker.client)
                except CannotResumeError as error:
                    if not is_garbled:
                        outcomes.errors.append(f"{where}: {error}; the model saw {server.take_log()[-1:]}")
                    continue
                message = message_of(path, worker.client.received)
                if message == expected or (is_garbled and _has_the_strings(message.calls, calls)):
                    outcomes.right += not is_garbled
                else:
                    outcomes.wrong.append(f"{where}: {message}, not {expected}")


def _has_the_strings(received: list[tuple[str, Any]], calls: list[Call]) -> bool:
    def strings(listed: list[tuple[str, Any]]) -> list[object]:
        return [(name, values["path"], values["text"], values.keys()) for name, values in listed]

    return strings(received) == strings(calls)


def _cuts_by_part(path: str, events: list[bytes]) -> list[list[int]]:
    """For the reasoning, the content and each call: the numbers of events after which a stream is cut in that part."""
    parts: dict[object, list[int]] = {}
    part, calls = None, 0
    for count, event in enumerate(events, 1):
        kinds = kinds_of(path, event)
        if "ending" in kinds:
            break
        calls += kinds.count("name")
        part = calls or (kinds[-1] if kinds else part)
        if part is not None:
            parts.setdefault(part, []).append(count)
    return list(parts.values())


def _respelled(calls: list[Call], received: list[Any]) -> Iterator[list[Call]]:
    """``calls`` with more and more of the values that the stream has changed, as the client has those values."""
    calls = json.loads(json.dumps(calls))
    for (_, values), parsed in zip(calls, received, strict=False):
        for key in values if isinstance(parsed, dict) else ():
            if key in parsed and parsed[key] != values[key]:
                values[key] = parsed[key]
                yield json.loads(json.dumps(calls))
