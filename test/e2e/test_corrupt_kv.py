"""NaN in one worker group's KV changes no response, and is gone afterwards from every pool and shadow."""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from safetensors.torch import load_file, save_file

from kevlar_testing.conformance.features import REQUIRED_CALL
from kevlar_testing.e2e.cases import Case, answered, check, native
from kevlar_testing.e2e.chaos import run_chaos
from kevlar_testing.e2e.corruption import inject
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import tokens, wait_linked
from sglang_kevlar.chaos.protocol import CorruptKVCommand

pytestmark = pytest.mark.gate

PREFIX = "def main():\n    return the value of a list\n" * 40
SCHEMA = {"type": "object", "properties": {"a": {"type": "string", "minLength": 400}}, "required": ["a"]}
TOOL_CALL = REQUIRED_CALL | {"temperature": 0, "max_tokens": 120, "stream": True}
KINDS: list[dict] = [
    {},
    {"sampling": {"json_schema": json.dumps(SCHEMA)}},
    {"sampling": {"logit_bias": {"70": 2.0}}},
    {"lora_path": "adapter"},
]


def streams_with_a_shared_prefix(count: int) -> list[Case]:
    kinds = (KINDS[number % len(KINDS)] for number in range(count - 2))
    tool_calls = [
        Case(
            f"tool call {number}",
            "/v1/chat/completions",
            {**TOOL_CALL, "messages": [{"role": "user", "content": f"{PREFIX}{number}"}]},
        )
        for number in range(2)
    ]
    completions = [
        native(
            f"stream {number}",
            prompt=f"{PREFIX}x{number} =",
            **{**kind, "sampling": {"max_new_tokens": 120, **kind.get("sampling", {})}},
        )
        for number, kind in enumerate(kinds)
    ]
    return completions + tool_calls


@contextmanager
def serving(models: Path, tmp_path: Path, *more: str, groups: int = 2) -> Iterator[Server]:
    broken = shutil.copytree(models / "lora", tmp_path / "nan")
    for file in broken.glob("*.safetensors"):
        save_file({name: tensor * math.nan for name, tensor in load_file(file).items()}, file)
    flags = ["--allow-chaos", "--enable-metrics", "--tool-call-parser", "qwen", *more]
    flags += ["--enable-lora", "--lora-paths", f"adapter={models / 'lora'}", f"nan={broken}", "--max-lora-rank", "16"]
    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=groups) as server:
        yield server


def discards(server: Server) -> float:
    lines = server.get("/metrics").text.splitlines()
    return sum(float(each.split()[-1]) for each in lines if each.startswith("sglang_kevlar_kv_discards_total"))


def survives_corruption(server: Server, count: int, frontends: int = 1) -> None:
    expected = answered(server.url, streams_with_a_shared_prefix(count))
    streams = Streams(server, [case for case, _ in expected])
    streams.wait(1)  # the parser holds back a tool call's next events
    group = max(server.status()["groups"], key=lambda each: each["running"])["id"]
    inject(server, group, CorruptKVCommand())
    answers = streams.answers()
    check(expected, answers)
    assert any(answer.redirects for answer in answers)
    server.wait(lambda _: "Discarded the KV cache of all worker groups" in server.log.read_text(), "the discard", 30)

    # Neither the restarted rank nor a copy in another group brings the corrupt pages back.
    server.kill(group)
    server.wait_ready()
    again = Streams(server, [case for case, _ in expected[: len(KINDS)]]).answers()
    check(expected[: len(KINDS)], again)
    assert not any(answer.redirects for answer in again)
    assert 1 <= discards(server) <= frontends, "each frontend whose requests failed discards once"


@pytest.mark.feature_kill("corruption")
def test_a_stream_survives_nan_in_a_lone_group_and_a_restarted_rank_gets_no_nan(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--allow-chaos", "--next-epoch", "off", groups=1) as server:
        cases = [native("stream", prompt=PREFIX, sampling={"max_new_tokens": 250})]
        expected, streams = answered(server.url, cases), Streams(server, cases)
        streams.wait(1)
        inject(server, 0, CorruptKVCommand())
        check(expected, streams.answers())
        server.wait(lambda _: "Discarded the KV cache" in server.log.read_text(), "the discard", 30)
        server.kill(0)
        server.wait_ready()
        check(expected, [again := cases[0].run(server.url)])
        assert not again.redirects


@pytest.mark.slow
def test_sixteen_streams_survive_nan_in_one_of_two_groups(models: Path, tmp_path: Path) -> None:
    with serving(models, tmp_path) as server:
        wait_linked(server)
        survives_corruption(server, 16)

        # A request that causes NaN by itself gets 400, and flushes nothing.
        cached = {"input_ids": tokens(300, 300), "sampling_params": {"max_new_tokens": 1}}
        httpx.post(f"{server.url}/generate", json=cached, timeout=60).raise_for_status()
        guilty = {**cached, "lora_path": "nan"}
        refusal = httpx.post(f"{server.url}/generate", json=guilty, timeout=60)
        assert refusal.status_code == 400 and "from the lora_id of this request" in refusal.text
        assert httpx.post(f"{server.url}/generate", json=cached, timeout=60).json()["meta_info"]["cached_tokens"] > 250
        assert discards(server) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "groups"),
    [
        pytest.param([], 1, id="lone group"),
        pytest.param(["--keep-kv", "off"], 2, id="shadows"),
        pytest.param(["--pp-size", "2"], 1, id="pipeline"),
        pytest.param(["--tokenizer-worker-num", "2"], 2, id="two frontends"),
    ],
)
def test_other_layouts_survive_nan(models: Path, tmp_path: Path, flags: list[str], groups: int) -> None:
    with serving(models, tmp_path, *flags, groups=groups) as server:
        survives_corruption(server, 16, frontends=2 if "--tokenizer-worker-num" in flags else 1)


@pytest.mark.slow
def test_the_chaos_scenario_corrupts_kv_and_no_client_notices(models: Path, tmp_path: Path) -> None:
    with serving(models, tmp_path) as server:
        verdict = run_chaos(server, "corrupt", tmp_path / "out", "--minutes", "0.3", timeout=300)
        assert verdict["faults"] == {"corrupt rank": 1} and discards(server) == 1
