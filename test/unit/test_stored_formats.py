"""What users have stored keeps opening. docs/reference/api.md lists the formats.

The files in ``stored_formats`` are as commit 140c4c57 read or wrote them, unless their name has another commit. The
results in them are made up, or come from a fake server. Never change one to make a test pass: add another.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import yaml

from kevlar_testing.fakes.chaos_world import FakeServer
from render_manifests import HELM, helm_template
from sglang_cpu import torchvision_shim
from sglang_kevlar.chaos import __main__ as chaos
from sglang_kevlar.chaos import scenario
from sglang_kevlar.chaos.load import make_prompts
from sglang_kevlar.cluster import join_config
from sglang_kevlar.config import cli, flag_errors, given_flags, keys, removed_flags
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.runtime.launcher import prepare
from sglang_kevlar.verify.server import render
from sglang_kevlar.verify.server.results import Report
from sglang_kevlar.weights.published import Publication, PublishedWeights

pytestmark = pytest.mark.gate
torchvision_shim.install()

SAMPLES = Path(__file__).with_name("stored_formats")
#: The public half of ``cluster-key.txt``, which protects no cluster.
PUBLIC_KEY = b"*!ups<lI+C5Se5L@]6BhGVcPY].CRX&pf>.lm)%Y"
#: How editors save a file: its encoding, byte-order mark and line ends.
UTF_8 = {"utf-8": ("utf-8", "", "\n"), "utf-8 of Windows": ("utf-8", "\ufeff", "\r\n")}
UNICODE = UTF_8 | {encoding: (encoding, "\ufeff", "\r\n") for encoding in ("utf-16-le", "utf-16-be")}


def saved_as(form: str, name: str, folder: Path) -> str:
    encoding, mark, newline = UNICODE[form]
    file = folder / name
    file.write_text(mark + (SAMPLES / name).read_text("utf-8"), encoding, newline=newline)
    file.chmod(0o600)
    return str(file)


def fields_of(value: Any, path: str = "") -> set[tuple[str, type]]:
    """The path and type of each value in a JSON document. Null says nothing about a type."""
    if isinstance(value, dict):
        return {field for key, entry in value.items() for field in fields_of(entry, f"{path}/{key}")}
    if isinstance(value, list):
        return {field for entry in value for field in fields_of(entry, f"{path}[]")}
    return set() if value is None else {(path, float if type(value) is int else type(value))}


@pytest.mark.parametrize("form", UTF_8)
def test_config_file_opens(form: str, tmp_path: Path) -> None:
    argv = ["--config", saved_as(form, "server.yaml", tmp_path)]
    in_file = given_flags.in_file(argv)
    ours, theirs = cli.split_args(argv, in_file)
    flag_errors.exit_on_mistake(theirs)
    assert ours == KevlarArgs(
        worker_groups=3,
        standby_groups=1,
        hang_timeout=45.5,
        keep_kv="off",
        spare_gpus=(6, 7),
        allow_chaos=True,
        disable_features=("reset", "kv-audit"),
    )
    assert cli.separate(in_file, cli.own_options())[1] == [
        "--model-path=Qwen/Qwen3-8B",
        "--served-model-name=für-alle",
        "--tp-size=2",
        "--mem-fraction-static=0.85",
        "--enable-metrics",
        '--json-model-override-args={"rope_theta": 1000000}',
    ]


def parsed_by_sglang(argv: list[str]) -> Any:
    """The ``ServerArgs`` that a launch makes of a command line."""
    argv = removed_flags.translated(given_flags.with_canonical_names(argv))
    _, theirs = cli.split_args(argv, given_flags.in_file(argv))
    flag_errors.exit_on_mistake(theirs)
    return prepare._parse(theirs)


@pytest.mark.parametrize(
    ("name", "attn_dp_size", "parser"), [("server-ffe13d11.yaml", 2, "qwen"), ("switches-ffe13d11.yaml", 1, None)]
)
def test_config_file_for_sglang_0_5_opens(name: str, attn_dp_size: int, parser: str | None) -> None:
    args = parsed_by_sglang(["--config", str(SAMPLES / name)])
    assert (args.tp_size, args.dp_size, args.max_device_loras) == (4, 1, 3)
    assert (args.attn_dp_size or 1, args.tool_call_parser) == (attn_dp_size, parser)


@pytest.mark.parametrize("form", UNICODE)
def test_cluster_key_opens(form: str, tmp_path: Path) -> None:
    key = keys.load(saved_as(form, "cluster-key.txt", tmp_path))
    assert key is not None and key.public == PUBLIC_KEY


@pytest.mark.parametrize("form", UNICODE)
def test_chaos_scenario_and_its_prompts_open(form: str, tmp_path: Path) -> None:
    saved_as(form, "prompts.txt", tmp_path)
    loaded = scenario.load(saved_as(form, "scenario.yaml", tmp_path))
    assert (loaded.description, loaded.load.rate, loaded.checks.tie) == ("Störungen aller Art", 2.5, 0.001)
    assert len({type(fault) for fault in loaded.faults}) == 10
    assert loaded.faults[6] == scenario.Hang(at=60, seconds=20, group=1, rank=1)
    assert make_prompts(loaded.load, seed=1) == ["Grüße aus Köln", "你好"]


def test_chaos_results_keep_their_fields(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    with FakeServer(tmp_path / "run") as server:
        chaos.main([str(SAMPLES / "short-scenario.yaml"), "--url", server.url, "--out", str(tmp_path), "--seed", "1"])

    def fields_in(folder: Path) -> set[tuple[str, type]]:
        events = map(json.loads, (folder / "timeline.jsonl").read_text().splitlines())
        verdict = json.loads((folder / "verdict.json").read_text())
        return fields_of({"verdict.json": verdict, "timeline.jsonl": [{event["event"]: event} for event in events]})

    assert fields_in(SAMPLES) - fields_in(tmp_path) == set()


@pytest.mark.parametrize(("name", "dropped"), [("report-5c0fde75.json", {"methods[]"}), ("report.json", set())])
def test_report_of_version_1_opens_with_its_values(name: str, dropped: set[str]) -> None:
    """``dropped``: the first reports had a run's ``methods`` in each of its trials."""
    stored = (SAMPLES / name).read_bytes()
    report = msgspec.json.decode(stored, type=Report)
    assert (report.version, report.verdict, report.kevlar.trials["kill"].stall_s) == (1, "held", 1.5)
    lost = fields_of(json.loads(stored)) - fields_of(json.loads(msgspec.json.encode(report)))
    assert {path.rpartition("/failover/")[2] for path, _ in lost} == dropped
    assert "PASSED" in render.text(report)


def test_folder_of_published_weights_opens() -> None:
    folder = SAMPLES / "published"
    newest = PublishedWeights(str(folder), mock.Mock())._newest()
    assert newest.publication == Publication("weight_v000007", "7", "run-3")
    assert newest.path == str(folder / "updates/weight_v000007")


needs_helm = pytest.mark.skipif(HELM is None, reason="no Helm: tools/cluster/install.sh api")


def flags_by_module(name: str) -> dict[str, list[str]]:
    """The flags of each command that the chart makes of a file of values."""
    values = yaml.safe_load((SAMPLES / name).read_text())
    rendered = re.sub(r"\$\(\w+\)", "value", helm_template(values))  # Kubernetes fills in the pod's variables
    flags = {}
    for manifest in yaml.safe_load_all(rendered):
        if manifest and manifest["kind"] in ("Deployment", "StatefulSet"):
            container = manifest["spec"]["template"]["spec"]["containers"][0]
            flags[container["command"][-1]] = container["args"]
    return flags


@needs_helm
def test_helm_values_give_commands_that_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(keys.ENVIRONMENT, keys.generate())
    flags = flags_by_module("helm-values.yaml")
    frontend, _ = cli.split_args(flags["sglang_kevlar.launch_server"])
    group, _ = join_config.split_args(flags["sglang_kevlar.launch_worker_group"])
    assert (frontend.hang_timeout, group.given["disable_features"]) == (99, ("reset",))


@needs_helm
def test_helm_values_for_sglang_0_5_give_flags_that_sglang_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(keys.ENVIRONMENT, keys.generate())
    args = parsed_by_sglang(flags_by_module("helm-values-ffe13d11.yaml")["sglang_kevlar.launch_server"])
    assert (args.tp_size, args.attn_dp_size, args.tool_call_parser, args.max_device_loras) == (4, 2, "qwen", 3)
