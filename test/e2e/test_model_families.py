"""Relayed streams of today's model families, sampled without a seed, cut at their events and resumed.

SGLang's HTTP server, templates and parsers are real, and the model is scripted (`kevlar_testing.scripted`). This prints
the counts for each family:

./scripts/test test/e2e/test_model_families.py -m slow -s
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cut_streams import cut_and_resume
from kevlar_testing.e2e.sdk_readers import read_with_sdk
from kevlar_testing.scripted import conversations
from kevlar_testing.scripted.conversations import APIS, CHAT, MESSAGES, RESPONSES, message_of
from kevlar_testing.scripted.cuts import Cuts, Tally
from kevlar_testing.scripted.families import FAMILIES
from kevlar_testing.scripted.servers import ScriptedServer, ScriptedServers
from sglang_kevlar.router.relay import prompt_estimate
from sglang_kevlar.router.relay.resume.coverage import coverage

pytestmark = [pytest.mark.gate, pytest.mark.timeout(900)]

#: the markers of one are plain, and those of the other are channels that no template shows
DEFAULT_TIER = ("qwen3", "gpt-oss")


@pytest.fixture(scope="module")
def servers() -> Iterator[ScriptedServers]:
    with ScriptedServers() as started:
        yield started


@pytest.fixture(scope="module")
def qwen(servers: ScriptedServers) -> Iterator[ScriptedServer]:
    with servers.serve("qwen3") as server:
        yield server


def check(path: str, tally: Tally) -> None:
    assert not tally.wrong and not tally.errors and tally.exact + tally.near > 0
    for stream in tally.streams:
        read_with_sdk(path, stream)


@pytest.mark.parametrize(
    ("name", "every"),
    [*((name, 5) for name in DEFAULT_TIER), *(pytest.param(name, 1, marks=pytest.mark.slow) for name in FAMILIES)],
)
def test_each_cut_ends_with_the_right_message(servers: ScriptedServers, name: str, every: int) -> None:
    with servers.serve(name) as server:
        cuts, family = Cuts(server), server.family
        tallies = {}
        for path in [CHAT] if name == "mistral-tekken" else APIS:
            resumes = coverage(cuts.settings)[path]
            if (name, path) == ("gpt-oss", RESPONSES):
                assert set(resumes.values()) == {"replay"}
                continue
            assert resumes["text"] == "resumes" and (not family.calls or resumes["tools"] == "resumes")
            for has_tools in {False, bool(family.calls)} if every == 1 else [True]:
                request = conversations.request(path, family, has_tools)
                assert cuts.worker.open(path, request, cuts.settings).first_body == json.dumps(request).encode()
                tallies[path, has_tools] = cuts.run(path, request, conversations.outputs(family, has_tools), every)
    counts = {key: (one.exact, one.near, len(one.errors), len(one.wrong)) for key, one in tallies.items()}
    print(f"\n{name}: exact, near, errors, wrong: {counts}")
    for (path, _), tally in tallies.items():
        check(path, tally)


@pytest.mark.parametrize("path", APIS)
def test_events_of_several_tokens_resume(qwen: ScriptedServer, path: str) -> None:
    request, outputs = conversations.request(path, qwen.family, False), conversations.outputs(qwen.family, False)
    check(path, Cuts(qwen).run(path, request, outputs, every=2, step=3))


def tool_outputs() -> dict[str, str]:
    """What a coding agent reads, from Python's standard library."""
    library = Path(json.__file__).parents[1]
    lines = (library / "argparse.py").read_text().splitlines()
    return {
        "code": "\n".join(lines),
        "numbered code": "\n".join(f"{number:6}\t{line}" for number, line in enumerate(lines, 1)),
        "prose": (library / "pydoc_data" / "topics.py").read_text(),
        "listing": subprocess.check_output(["ls", "-l", library], text=True),
        "JSON": json.dumps([{"name": file.name, "bytes": file.stat().st_size} for file in sorted(library.iterdir())]),
    }


@pytest.mark.parametrize("path", APIS)
def test_the_estimate_of_an_agents_prompt_is_within_a_quarter(qwen: ScriptedServer, path: str) -> None:
    qwen.set_script([qwen.family.output("A.", "B.")])
    turn = json.dumps(conversations.request(path, qwen.family, True) | {"stream": False, "stream_options": None})
    for kind, output in tool_outputs().items():
        # The first is the result of a tool, and the other the argument of a call, which is JSON inside JSON.
        result = turn.replace('"Done."', json.dumps(output[:9000]), 1)
        quoted = json.dumps(output[:9000]) if path == MESSAGES else json.dumps(json.dumps(output[:9000]))[1:-1]
        for body in (result, turn.replace('"pass"' if path == MESSAGES else '\\"pass\\"', quoted)):
            usage = httpx.post(qwen.url + path, json=json.loads(body), timeout=60).raise_for_status().json()["usage"]
            tokens = usage.get("prompt_tokens") or usage["input_tokens"] + (usage.get("cache_read_input_tokens") or 0)
            assert tokens > 2000 and 0.75 < prompt_estimate.estimate(json.loads(body)).tokens / tokens < 1.25, kind


def test_a_literal_start_marker_after_the_cut_stays_in_the_content(qwen: ScriptedServer) -> None:
    output = qwen.family.output("Explain it.", "Strip the <think> tag, then parse.")
    check(CHAT, Cuts(qwen).run(CHAT, conversations.request(CHAT, qwen.family, False), [output]))


def test_a_space_before_an_emoji_counts_as_the_model_sampled_it(qwen: ScriptedServer) -> None:
    cuts, request = Cuts(qwen), conversations.request(CHAT, qwen.family, False)
    qwen.set_script([qwen.family.output("Cheer.", "Yes 🎉 and 🚀 now, all done.")])
    events = cuts.worker.record(CHAT, request)
    resumed = cut_and_resume(cuts.worker, CHAT, request, events[:-5], cuts.settings).received
    usages = [json.loads(stream.split(b"data: ")[-2])["usage"] for stream in (resumed, b"".join(events))]
    assert usages[0]["completion_tokens"] == usages[1]["completion_tokens"]


def test_a_custom_tool_of_the_responses_api_resumes(qwen: ScriptedServer) -> None:
    tool = {"type": "custom", "name": "apply_patch", "format": {"type": "grammar", "syntax": "lark", "definition": "a"}}
    request = conversations.request(RESPONSES, qwen.family, False) | {"tools": [tool]}
    patches = [f'*** Begin {one}\n+print("é {other}")\n*** End' for one in ("a", "b") for other in ("x", "y")]
    outputs = [qwen.family.output("Patch.", "Now.", [("apply_patch", {"input": patch})]) for patch in patches]
    tally = Cuts(qwen).run(RESPONSES, request, outputs, every=2)
    check(RESPONSES, tally)
    assert {read_with_sdk(RESPONSES, stream).output[-1].input for stream in tally.streams} <= {*patches}


def test_a_strict_call_that_the_model_finishes_against_its_schema_is_not_sent(qwen: ScriptedServer) -> None:
    cuts, request = Cuts(qwen), conversations.request(CHAT, qwen.family, True)
    request["tools"][0]["function"]["strict"] = True
    valid, invalid = (
        qwen.family.output("A.", "B.", [("write_file", {"path": "a", "text": text})]) for text in ("b", 5)
    )
    qwen.set_script([valid])
    events = cuts.worker.record(CHAT, request)
    cut = next(at for at, event in enumerate(events) if b'"write_file"' in event) + 1
    qwen.set_script({"": [invalid]})
    cuts.worker.record(CHAT, request)
    cuts.worker.requests.clear()
    cut_and_resume(cuts.worker, CHAT, request, events[:cut], cuts.settings)
    # The scripted model obeys no grammar, so only the requests show that the router fell back to one.
    path, body = cuts.worker.requests[-1]
    assert (path, body["tool_choice"]["function"]["name"]) == (CHAT, "write_file")


@pytest.mark.parametrize("path", APIS)
def test_held_tool_calls_arrive_whole_after_a_cut_inside_them(qwen: ScriptedServer, path: str) -> None:
    cuts, request = Cuts(qwen, holds_tool_calls=True), conversations.request(path, qwen.family, True)
    qwen.set_script(conversations.outputs(qwen.family, True))
    events = cuts.worker.record(path, request)
    stream = cuts.worker.open(path, request, cuts.settings)
    assert b"write_file" not in b"".join(map(stream.forward, events[2:-8]))
    resumed = cut_and_resume(cuts.worker, path, request, events[:-8], cuts.settings).received
    assert len(message_of(path, resumed).calls) == 2 and read_with_sdk(path, resumed)


def test_a_call_that_the_token_limit_cuts_short_is_not_completed(qwen: ScriptedServer) -> None:
    cuts, request = Cuts(qwen), conversations.request(CHAT, qwen.family, True) | {"max_tokens": 60}
    qwen.set_script(conversations.outputs(qwen.family, True))
    events = cuts.worker.record(CHAT, request)
    message = message_of(CHAT, cut_and_resume(cuts.worker, CHAT, request, events[:-5], cuts.settings).received)
    ((_, arguments),) = message.calls
    assert message.ending == "length" and isinstance(arguments, str)


def test_a_resume_by_generate_says_that_the_models_sampling_defaults_are_lost(qwen: ScriptedServer) -> None:
    cuts, request = Cuts(qwen), conversations.request(MESSAGES, qwen.family, True) | {"temperature": 0.6}
    qwen.set_script(conversations.outputs(qwen.family, True))
    events = cuts.worker.record(MESSAGES, request)
    resumed = cut_and_resume(cuts.worker, MESSAGES, request, events[:-8], cuts.settings).received
    assert b"without the model's own defaults for top_p, top_k" in resumed
