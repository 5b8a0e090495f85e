"""Our router parses published command lines of sglang-router.

``router_commands.json`` has the arguments and the source of each command, with values filled in for the variables
of manifests. ``defaults`` and ``read`` come from `RouterArgs.from_cli_args` of sglang-router 0.3.2. ``read`` has the
fields that differ from the defaults, or is null if 0.3.2 refuses the command because it is for a later build.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import pickle
import shlex
from pathlib import Path
from typing import Any

import pytest

import flag_reference
from kevlar_testing.fakes.scripted_http import dead_url
from sglang_kevlar import launch_router, launch_server
from sglang_kevlar.config import cli
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.router import RouterArgs, parse_router_args
from sglang_kevlar.router.arguments import parsed
from sglang_kevlar.router.flags import FLAGS
from sglang_kevlar.router.launch import ALWAYS, split
from sglang_kevlar.router.translation import report, translate
from sglang_kevlar.runtime.launcher import signals

RECORDED = json.loads(Path(__file__).with_name("router_commands.json").read_text())
DEFAULTS, COMMANDS = RECORDED["defaults"], RECORDED["commands"]


@pytest.fixture(autouse=True)
def _signals_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands would change how this process ends."""
    monkeypatch.setattr(signals, "exit_on_signal", lambda: None)


def plain(value: Any) -> Any:
    """The value after a round trip through JSON."""
    return json.loads(json.dumps(value))


def test_fields_and_defaults_are_those_of_sglang_router() -> None:
    ours = plain(dataclasses.asdict(RouterArgs()))
    assert DEFAULTS.keys() <= ours.keys()
    different = {name for name, value in DEFAULTS.items() if value != ours[name]}
    said = {flag.field for flag in FLAGS if flag.default_text}
    assert different - said == {"prometheus_host", "log_level"}, "these two mean the same as None"


@pytest.mark.parametrize("command", COMMANDS, ids=range(len(COMMANDS)))
def test_public_commands_are_parsed_as_in_sglang_router(
    command: dict[str, Any], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    theirs, others = split(shlex.split(command["args"]))
    assert not others
    given = parsed(theirs)
    if command["read"] is not None:
        assert {name: value for name, value in plain(given).items() if value != DEFAULTS[name]} == command["read"]
    translation = translate(given)
    assert len(translation.notes) >= len(command["read"] or ())
    if translation.problem:
        assert translation.problem.partition(": ")[2] in flag_reference.PAGE.read_text(), "the docs have the reason"
        return
    monkeypatch.setattr(os, "access", lambda *_: True)  # the files that the commands name are not on this host
    try:
        kevlar, _ = cli.split_args([*ALWAYS, *translation.argv])
    except SystemExit:
        assert "--grpc-mode" in capsys.readouterr().err and "grpc://" in command["args"]
    else:
        pairs = [*(url for url, _ in given.get("prefill_urls", [])), *given.get("decode_urls", [])]
        assert list(kevlar.worker_urls) == [*given.get("worker_urls", []), *pairs]


def test_at_least_40_distinct_commands_are_recorded_with_their_source() -> None:
    assert len({command["args"] for command in COMMANDS}) >= 40 and all(c["source"] for c in COMMANDS)


def test_server_flags_and_their_values_are_separated_from_router_flags() -> None:
    ours, router = ["--lease", "2", "--tokenizer-worker-num", "2"], ["--worker-urls", "http://a", "http://b"]
    assert split([*ours, *router, "--model", "m", "--worker-u", "http://c", "--", "x"]) == (
        [*router, "--worker-u", "http://c"],
        [*ours, "--model", "m", "--", "x"],
    )
    assert parsed([*router, "--worker-u", "http://c"]) == {"worker_urls": ["http://c"]}


@pytest.mark.parametrize(
    ("args", "flags"),
    [
        ("--retry-max-retries 3", "--max-redirects=2"),
        ("--disable-retries", "--max-redirects 0"),
        ("--host [::1] --log-level warn", "--host=::1 --log-level=warning"),
        ("--log-level warning", "--log-level=warning"),
        ("--tls-cert-path a --tls-key-path b", "--ssl-certfile=a --ssl-keyfile=b"),
        ("--max-concurrent-requests -1", "--max-concurrent-requests=-1"),
        ("--max-concurrent-requests 0 --queue-size 0", "--max-concurrent-requests=-1 --queue-size=0"),
        ("--reasoning-parser deepseek_r1", "--reasoning-parser=deepseek-r1"),
        ("--reasoning-parser qwen3_thinking", "--reasoning-parser=qwen3-thinking"),
        ("--tool-call-parser llama", "--tool-call-parser=llama3"),
        ("--tool-call-parser json --model-path /not/here", ""),
        ("--model-path org/model --tokenizer-path a/tokenizer.json", "--model-path=org/model --tokenizer-path=a"),
        ("--control-plane-api-keys 1:a:user:k 2:b:Admin:l:m", "--admin-api-key=l:m"),
        ("--prefill http://a 1 --prefill http://b --decode http://c", "--worker-urls http://a http://b http://c"),
        ("--prefill-selector a=b c=d --decode-selector a=e", "--prefill-selector a=b c=d --decode-selector a=e"),
        ("--bootstrap-port-annotation a/b --prefill-short-count 3 --test-external-dp-routing", ""),
        ("--prometheus-duration 1 2", "--bucket-time-to-first-token 1.0 2.0 --bucket-e2e-request-latency 1.0 2.0"),
    ],
)  # fmt: skip
def test_router_flags_are_translated(args: str, flags: str) -> None:
    assert translate(parsed(args.split())).argv == flags.split()


def test_sglang_accepts_the_translated_flags() -> None:
    from sglang_kevlar.runtime.launcher.prepare import _parsed

    values = {str: "a", int: 7, float: 1.5}
    given = {
        flag.field: True if flag.default is False else [values[flag.kind]] if flag.nargs else values[flag.kind]
        for flag in FLAGS
        if flag.support == "obeyed" and "parser" not in flag.name
    }
    given |= {"control_plane_api_keys": [("1", "ops", "key", "admin")], "log_level": "warn", "selector": {"a": "b"}}
    given |= {"prefill_urls": [("http://a", None)], "decode_urls": ["http://b"], "worker_urls": []}
    given |= {"prefill_selector": {"a": "c"}, "decode_selector": {"a": "d"}}
    _, theirs = cli.separate(translate(given).argv, cli.options(KevlarArgs.__struct_fields__))
    server_args = _parsed(theirs, False)
    assert (server_args.ssl_certfile, server_args.admin_api_key, server_args.enable_trace) == ("a", "key", True)
    assert server_args.log_level == "warning" and server_args.bucket_time_to_first_token == [1.5]


@pytest.mark.parametrize(
    ("args", "reason"),
    [
        ("--jwt-issuer a", "--admin-api-key"),
        ("--backend openai", "SGLang servers"),
        ("--control-plane-api-keys 1:a:admin:k 2:b:admin:l", "only one admin key"),
    ],
)
def test_an_unsupported_feature_is_refused(args: str, reason: str) -> None:
    assert reason in (translate(parsed(args.split())).problem or "")


@pytest.mark.parametrize(
    ("args", "says"),
    [
        ("--health-ch 3", "ambiguous option"),
        ("--queue-size many", "--queue-size: invalid int value"),
        ("--prefill http://a 1x", "--prefill: the bootstrap port"),
        ("--control-plane-api-keys secret", "ID:NAME:ROLE:KEY"),
        ("--worker-urls http://a --worker-groups 2", "--worker-groups: a router does not take this flag"),
        ("--worker-urls ftp://a:1", "argument --worker-urls"),
        ("--worker-urls http://a --wurst", "unknown flag --wurst"),
        ("--worker-urls http://a --queue-size -1", "--queue-size: must be at least 0"),
        ("--worker-urls http://a --client-cert-path /dev/null", "together with --client-key-path"),
    ],
)
def test_invalid_command_exits_with_the_reason(args: str, says: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        launch_router.run(["--check", *args.split()])
    written = capsys.readouterr().err
    assert ended.value.code == 2 and says in written and "secret" not in written


def test_launch_server_refuses_zero_worker_groups_without_workers(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        launch_server.run(["--model-path", "m", "--worker-groups", "0"])
    assert "nothing would serve" in capsys.readouterr().err


def test_check_reports_how_each_flag_is_handled(capsys: pytest.CaptureFixture[str]) -> None:
    assert launch_router.run(["--check", "--worker-urls", dead_url(), "--host=::", "--history-backend=none"]) == 0
    obeyed, different, without = capsys.readouterr().out.split(":\n")[1:]
    assert "--worker-urls" in obeyed and "--host" in obeyed
    assert "--request-timeout-secs" in different and "--host" not in different
    assert "--history-backend: conversations are not stored" in without
    everything = report()
    assert all(f"  {flag.name}" in everything for flag in FLAGS)


def test_training_frameworks_configure_a_router() -> None:
    """slime and miles add the router's flags to their own parser, and pass the result to a spawned process."""
    parser = argparse.ArgumentParser()
    RouterArgs.add_cli_args(parser, use_router_prefix=True, exclude_host_port=True)
    args = RouterArgs.from_cli_args(parser.parse_args(["--router-queue-size", "3"]), use_router_prefix=True)
    args.host, args.port, args.log_level = "10.0.0.1", 3000, "warn"
    assert (args.queue_size, args.policy, args.worker_urls) == (3, "cache_aware", [])
    assert pickle.loads(pickle.dumps(args)) == args
    assert parse_router_args(["--port", "1"]) == RouterArgs(port=1)
