"""A failover in relay mode never changes a tool call: resumed responses against the worker's own uncut stream.

SGLang's HTTP server, templates and parsers are real, and the model is scripted (`kevlar_testing.scripted`). This prints
the table of tool call parsers in test/README.md:

./scripts/test test/e2e/test_tool_call_differential.py -m slow -s
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from kevlar_testing.e2e.cut_streams import RecordingClient, cut_and_resume
from kevlar_testing.paths import REPOSITORY
from kevlar_testing.plugins.tiers import SEED
from kevlar_testing.scripted import conversations, downloads
from kevlar_testing.scripted.conversations import APIS, CHAT, MESSAGES, RESPONSES, TOOL, kinds_of, message_of
from kevlar_testing.scripted.cuts import Cuts
from kevlar_testing.scripted.differential import Differential
from kevlar_testing.scripted.families import FAMILIES, PARSERS_WITHOUT_TEMPLATE, RECOMMENDED
from kevlar_testing.scripted.servers import ScriptedServers
from sglang_kevlar.router.relay.resume import tool_parsers
from sglang_kevlar.router.relay.resume.coverage import coverage
from sglang_kevlar.router.relay.resume.stream import CannotResumeError

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

WITH_TOOLS = [name for name, family in FAMILIES.items() if family.calls]
#: The routes of their parsers decode strings, fail for any tool, trim strings, and lose a call after text.
GATE_TIER = ("glm-5.3", "qwen3.8", "minimax-m3", "muse-spark")


@pytest.fixture(scope="module")
def servers() -> Iterator[ScriptedServers]:
    with ScriptedServers() as started:
        yield started


@pytest.mark.parametrize(
    ("name", "turns"),
    [
        *((name, 1) for name in GATE_TIER),
        *(pytest.param(name, 5 if name in RECOMMENDED else 3, marks=pytest.mark.slow) for name in WITH_TOOLS),
    ],
)
def test_a_resumed_message_equals_the_uncut_stream(servers: ScriptedServers, name: str, turns: int) -> None:
    with servers.serve(name) as server:
        cuts = Cuts(server)
        assert cuts.worker.facts.info["tool_call_parser"] == server.family.tool_call_parser
        paths = [path for path in APIS if (name, path) != ("gpt-oss", RESPONSES)]  # which is no chat to SGLang
        assert {coverage(cuts.settings)[path]["tools"] for path in paths} == {"resumes"}
        differential = Differential(cuts, SEED)
        outcomes = [differential.run(path, turns) for path in paths]
    counts = " | ".join(f"{each.right} of {each.cuts}" for each in outcomes)
    print(f"\n| {name} | `{server.family.tool_call_parser}` | {counts} |")
    assert [wrong for each in outcomes for wrong in each.wrong] == []
    errors = [error for each in outcomes for error in each.errors]
    allowed_share = 0.01 if name in RECOMMENDED else 0.25
    assert all(each.cuts for each in outcomes) and len(errors) <= allowed_share * sum(each.cuts for each in outcomes), (
        errors
    )


def test_every_parser_has_a_family_or_no_template_and_the_reference_says_which() -> None:
    from sglang.srt.function_call.function_call_parser import FunctionCallParser
    from sglang.srt.parser import template_detection

    tested = {FAMILIES[name].tool_call_parser for name in WITH_TOOLS}
    assert sorted([*tested, *PARSERS_WITHOUT_TEMPLATE]) == sorted(FunctionCallParser.ToolCallParserEnum)
    for name, template in downloads.all_templates().items():
        is_forced, config = template_detection.detect_reasoning_pattern(template)
        assert template_detection.detect_tool_call_parser(template, None, config, is_forced) in {*tested, None}, name
    results = (REPOSITORY / "test/README.md").read_text()
    assert tested <= set(re.findall(r"^\|[^|]*\| `([\w-]+)`", results, re.MULTILINE))
    page = (REPOSITORY / "docs/reference/conformance.md").read_text()
    assert all(f"`{parser}`" in page for parser in PARSERS_WITHOUT_TEMPLATE)


def resumed_after_reasoning(cuts: Cuts, output: str, client: RecordingClient) -> None:
    request = conversations.request(CHAT, cuts.server.family, has_tools=True)
    cuts.server.set_script([output], repeats=False)
    events = cuts.worker.record(CHAT, request, cuts.settings)
    cut = next(count for count, event in enumerate(events, 1) if "reasoning" in kinds_of(CHAT, event))
    cut_and_resume(cuts.worker, CHAT, request, events[:cut], cuts.settings, client=client)


@pytest.mark.parametrize(
    "name",
    ["apertus", *(pytest.param(name, marks=pytest.mark.slow) for name in ("deepseek-r1", "mistral-large-4", "ling-3"))],
)
def test_a_message_with_thinking_resumes_with_the_same_prompt(servers: ScriptedServers, name: str) -> None:
    """For these templates the router has several candidates for the prompt, of which some are equally long."""
    with servers.serve(name) as server:
        cuts = Cuts(server)
        request = conversations.request(MESSAGES, server.family, has_tools=False) | {"thinking": {"type": "adaptive"}}
        server.set_script([server.family.output("Think it over.", "Here is the answer.")], repeats=False)
        events = cuts.worker.record(MESSAGES, request, cuts.settings)
        cut = next(count for count, event in enumerate(events, 1) if "content" in kinds_of(MESSAGES, event))
        resumed = cut_and_resume(cuts.worker, MESSAGES, request, events[:cut], cuts.settings).received
        assert message_of(MESSAGES, resumed) == message_of(MESSAGES, b"".join(events))
        assert {fit for fit, _ in server.take_log()} <= {"exact", "near"}


@pytest.mark.parametrize("name", ["qwen3.8", "minimax-m3"])
def test_an_unknown_parser_whose_route_fails_or_changes_strings_is_not_claimed_and_text_still_resumes(
    servers: ScriptedServers, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(tool_parsers, "_PARSERS", {})
    with servers.serve(name) as server:
        cuts, family = Cuts(server), server.family
        assert {(parts["text"], parts["tools"]) for parts in coverage(cuts.settings).values()} == {
            ("resumes", "replay")
        }
        stream = cuts.worker.open(CHAT, conversations.request(CHAT, family, has_tools=True), cuts.settings)
        assert stream.why_unprotected(cuts.worker.facts) == "replay"
        stream.close()
        resumed_after_reasoning(
            cuts, family.output("No tool is needed.", "It is <|b|> or a."), client := RecordingClient()
        )
        assert message_of(CHAT, client.received) == ("No tool is needed.", "It is <|b|> or a.", [], "stop")
        assert Differential(cuts, SEED).run(CHAT, 1).wrong == []


def test_a_call_that_the_parser_cannot_read_is_an_error_and_never_content_or_one_call_fewer(
    servers: ScriptedServers,
) -> None:
    """Kimi K3's reasoning resumes only by ``/generate``, so the router reads all that follows."""
    with servers.serve("kimi-k3") as server:
        cuts, call = Cuts(server), (TOOL, {"path": "a", "text": "b"})
        whole = server.family.output("Write both files.", "Now.", [call, call])
        first_call_ends = whole.index("<|close|>call<|sep|>")
        for output in (
            whole[:first_call_ends],
            whole[: whole.rindex("<|close|>argument")],
            whole[:first_call_ends] + whole[first_call_ends:].replace("call tool=", "call tool"),
        ):
            with pytest.raises(CannotResumeError):
                resumed_after_reasoning(cuts, output, client := RecordingClient())
            assert message_of(CHAT, client.received) == ("Write both files.", "Now.", [], "")
