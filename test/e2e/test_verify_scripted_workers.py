"""``verify --worker-urls`` against SGLang's real HTTP server, templates and parsers, with a scripted model.

That model writes a whole response at once, and continues each prompt at random.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from kevlar_testing.scripted.families import Family
from kevlar_testing.scripted.model import CUE
from kevlar_testing.scripted.servers import ScriptedServers
from sglang_kevlar.verify.workers.cases import INSTRUCTIONS, TOOL_NAME, Part
from sglang_kevlar.verify.workers.command import main

pytestmark = pytest.mark.slow

TEXTS = [
    f"Waves of {color} water roll over the {thing}, and the tide carries them far out to the open sea again."
    for color, thing in itertools.product(("blue", "green", "grey"), ("shells", "stones", "weeds"))
]


def script(family: Family) -> dict[str, list[str]]:
    """Qwen's templates close the reasoning in the prompt when a request turns it off."""
    calls = [family.calls([(TOOL_NAME, {"text": text})]).lstrip() for text in TEXTS] if family.calls else []
    reasoned = [family.output(text, "The sea is wide.") for text in TEXTS]
    return {INSTRUCTIONS[Part.REASONING]: reasoned, INSTRUCTIONS[Part.TOOL_CALL]: calls, "": TEXTS}


@pytest.fixture(scope="module")
def servers() -> Iterator[ScriptedServers]:
    with ScriptedServers() as started:
        yield started


@pytest.mark.parametrize(
    ("name", "mode", "resumed"),
    [
        ("qwen3.5", "relay", 13),
        ("qwen3.8", "relay", 12),  # a chat gets its call in one event, which cannot be cut
        ("qwen3", "relay", 13),
        ("qwen3", "token", 13),
        ("gemma-3", "relay", 7),
    ],
)
def test_every_part_that_the_model_has_resumes(servers, capsys, name, mode, resumed):
    with servers.serve(name) as server:
        server.set_script(script(server.family))
        status = main(["--worker-urls", server.url, "--router-mode", mode, "--prompt", CUE])
        printed = capsys.readouterr().out
        assert status == 0 and printed.count(f"worker 0 -> 0, {mode} mode") == resumed, printed
        assert "replayed" not in printed, printed
        assert [output for fit, output in server.take_log() if fit == "wrong"] == []


def test_a_model_that_starts_again_on_the_other_worker_fails(servers, capsys):
    with servers.serve("qwen3") as first, servers.serve("qwen3") as second:
        # Without the cue, the model writes its greeting after any prompt.
        status = main(["--worker-urls", first.url, second.url, "--router-mode", "relay"])
    printed = capsys.readouterr().out
    assert status == 1 and "the text started again" in printed and "text on /generate" in printed, printed
