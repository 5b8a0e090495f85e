"""The flags, the checks and the report of `sglang-kevlar verify MODEL`. test/e2e/test_verify.py runs real servers."""

from __future__ import annotations

import contextlib
import functools
import json
import mmap
import os
import re
import subprocess
import sys
from unittest.mock import Mock

import msgspec
import pytest

from kevlar_testing.paths import TESTS
from sglang_kevlar.chaos.client import request_body
from sglang_kevlar.verify import hardware, systems
from sglang_kevlar.verify.launch import ROLES, Launch
from sglang_kevlar.verify.load import plots
from sglang_kevlar.verify.load.timeline import LatencyTarget, RequestTimeline, SystemResult
from sglang_kevlar.verify.server import checks, command, duration, experiment, flags, render, shared_memory, tables
from sglang_kevlar.verify.server.results import Audit, Failover, Feature, Load, Report, Round, Run, Trial
from sglang_kevlar.verify.server.scoring import CheckedStream

pytestmark = pytest.mark.gate


def test_a_production_command_line_loses_its_addresses_and_keys(tmp_path):
    (file := tmp_path / "server.yaml").write_text("api-key: secret\r\nport: 80\r\ntp-size: 4\r\n", encoding="utf-8-sig")
    argv = f"{tmp_path} --config {file} --tp 2 --host=0.0.0.0 --admin-api-key other --keep-kv on".split()
    assert command._read_flags(argv) == {"--model-path": [str(tmp_path)], "--tp-size": ["2"], "--keep-kv": ["on"]}


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ("", "give a model"),
        ("org/model --nnodes 2", "this host alone"),
        ("org/model --stock", "starts unmodified SGLang by itself"),
        ("org/model --tp-size two", "invalid int value"),
        ("org/model --duration nan", "must be at least 1"),
        ("org/model --tp-sise 2", "--tp-size"),
        ("org/model --device cpu --out /dev/null/report", "Not a directory"),
    ],
)
def test_a_mistake_is_named_before_any_server_starts(argv, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        command.main(argv.split())
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("argv", "gpus", "replicas"),
    [
        ("", 0, 2),
        ("", 1, 1),
        ("--tp-size 4", 8, 2),
        ("--tp-size 4 --base-gpu-id 1", 8, 1),
        ("--tp-size 4 --pp-size 2", 8, 1),
        ("--dp-size 4", 8, 4),
        ("--enable-hierarchical-cache", 8, 1),
        ("--worker-groups 1", 8, 1),
        ("--tp-size 8 --dp-size 8 --enable-dp-attention", 8, 1),
    ],
)
def test_both_systems_get_the_replicas_that_a_server_would_start(argv, gpus, replicas):
    count, of_one = flags.split_replicas(flags.parse(argv.split()), gpus)
    assert count == replicas and ("--dp-size" in of_one) == ("attention" in argv)


@pytest.mark.parametrize(
    ("argv", "on_gpus", "last_flags"),
    [
        ("", True, ["--weight-cache-mode", "--keep-kv", "--next-epoch", "--spare-ranks"]),
        ("--weight-cache-mode daemon", True, ["--keep-kv", "--next-epoch", "--spare-ranks"]),
        ("--speculative-algorithm EAGLE", True, ["--keep-kv", "--next-epoch", "--spare-ranks"]),
        ("--keep-kv on", True, ["--next-epoch", "--spare-ranks"]),
        ("", False, []),
        ("--next-epoch off", False, ["--next-epoch"]),
    ],
)
def test_only_recoveries_that_are_off_are_tried(argv, on_gpus, last_flags):
    assert [[*each][-1] for each in flags.faster_recoveries(flags.parse(argv.split()), on_gpus)] == last_flags


@pytest.mark.parametrize(
    ("model", "name"),
    [
        ("org/Qwen3-8B", "Qwen3-8B"),
        ("/srv/models/Qwen3-8B/", "Qwen3-8B"),
        ("/home/me/hub/models--org--Qwen3-8B/snapshots/12fd25f7", "Qwen3-8B"),
        ("/home/me/hub/models--gpt2/snapshots/12fd25f7/", "gpt2"),
        (command.demo.BUILT_IN[1], "the built-in demo model"),
    ],
)
def test_the_report_names_the_model_without_its_path_or_revision(model, name):
    assert command._model_name(model) == name


def test_the_probe_names_the_gpus_that_are_in_use_or_broken(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(TESTS / "unit/programs/mock_torch"), prepend=os.pathsep)
    hardware.require_free([0])
    with pytest.raises(hardware.GpusUnavailableError, match="GPU 1, 2 is in use or does not respond"):
        hardware.require_free([0, 1, 2])


def test_a_stopped_server_gets_time_to_free_its_gpus(monkeypatch):
    monkeypatch.setattr(hardware, "_busy", Mock(side_effect=[["0"], ["0"], []]))
    hardware.require_free([0], timeout_s=3600)


@pytest.mark.parametrize(
    ("free_for", "status", "message"),
    [(0, 2, "Cannot verify: GPU 5"), (2, 2, "Cannot verify: GPU 5"), (3, 0, "are skipped: GPU 5"), (7, 0, "16 starts")],
)
def test_no_server_starts_on_a_gpu_that_is_in_use(monkeypatch, tmp_path, capsys, free_for, status, message):
    started = []

    def run(self, name, *_):
        started.append(name)
        self._load.requests_per_s = 1.0
        self._report.baseline, self._report.kevlar = healthy_run("SGLang"), healthy_run("ours")

    steps = ["fill_caches", "run_baseline", "run_kevlar", *["run_recovery"] * 4]
    for name in steps:
        monkeypatch.setattr(experiment.Experiment, name, functools.partialmethod(run, name))
    monkeypatch.setattr(hardware, "visible_gpus", lambda: 8)
    monkeypatch.setattr(hardware, "_busy", busy := Mock(side_effect=[[]] * free_for + [["5"]]))
    monkeypatch.setattr(command, "GPU_RELEASE_TIMEOUT_S", 0)
    monkeypatch.setattr(command, "_ending_all_descendants", contextlib.nullcontext)
    monkeypatch.setattr(command, "Progress", lambda: Mock(say=functools.partial(print, file=sys.stderr)))
    monkeypatch.setattr(render, "can_plot", lambda: False)
    assert command.main(f"org/model --tp-size 2 --base-gpu-id 1 --gpu-id-step 2 --out {tmp_path}".split()) == status
    assert started == steps[:free_for] and message in capsys.readouterr().err
    busy.assert_called_with([1, 3, 5, 7])


def test_the_estimate_is_minutes_for_a_small_model_and_hours_for_a_large_one():
    schedule = duration.Schedule(80, flags.faster_recoveries({}, on_gpus=True))
    assert [duration.in_words(schedule.remaining_s(start_s)) for start_s in (0, 900)] == ["11 min", "3.9 h"]


def test_the_report_keeps_no_free_text_of_the_flags():
    given = flags.parse(["--tp-size=2", "--dtype=half", "--advertise=10.0.0.7", "--watermark-key=1234", "--x=gpu7"])
    shown = "--tp-size 2 --dtype half --advertise ... --watermark-key ... --x ..."
    assert flags.redacted(given, {"--dtype": ["half"]}) == shown


@pytest.mark.parametrize(
    ("ids", "count", "end"),
    [
        ([5, 6, 7], 3, ""),
        ([7], 3, ""),
        ([5, 6, 7, 8], 3, ""),
        ([5, 9, 7], 3, "changed"),
        ([6, 7], 3, "doubled"),
        ([8], 4, "short"),
    ],
)
def test_a_stream_fails_if_a_token_is_changed_repeated_or_lost(ids, count, end):
    stream = CheckedStream(request_body([1], 4))
    for output, tokens in ([5, 6], 2), (ids, count):
        event = {"output_ids": output, "meta_info": {"completion_tokens": tokens}}
        stream._record([b"data: " + json.dumps(event).encode()], 0.0)
    assert (stream.error and stream.result.end) == end


def healthy_run(name: str) -> Run:
    timeline = SystemResult(name, -5.0, 3.0, [RequestTimeline(-2.0, [-1.0, 0.5, 0.6], [], None, True)])
    failover = Failover(migrated=1, reused_tokens=9, recomputed_tokens=1, deviation=0.0, stale_shm=0)
    trial = Trial(
        requests=8, lost={}, stall_s=1.5, restart_s=3.0, shm_files=0, shm_bytes=0, timeline=timeline, failover=failover
    )
    features, audits = [Feature(0, "kv-promotion", "off", "no gain")], [Audit(0, "kv", "healthy", 0.01, 0.15)]
    return Run(name, 30.0, [Round(100.0, 50.0, 10.0)], {"kill": trial}, features, audits, ["--keep-kv"])


@pytest.fixture
def report() -> Report:
    load = Load(input_len=8, output_len=16, batch=4, duration_s=10)
    return Report(setup={"model": "<b>"}, load=load, baseline=healthy_run("SGLang"), kevlar=healthy_run("ours"))


@pytest.mark.parametrize(
    ("field", "value", "verdict"),
    [
        ("stall_s", 99.0, "PASSED"),
        ("lost", {"error": 2}, "FAILED: requests at the kill: 2 of 8 lost (2 error)"),
        ("restart_s", None, "FAILED: replica after the kill: did not restart"),
        ("deviation", 0.1, "FAILED: output after the kill: 1 resumed, logprobs off by 0.1 nats"),
        ("migrated", 0, "INCONCLUSIVE: output after the kill: 0 resumed"),
        ("stale_shm", 1, "FAILED: /dev/shm after the kill: 1 left"),
        ("cause", "self-check", "FAILED: optional features: kv-promotion is off (self-check)"),
        ("result", "corrupt", "FAILED: audits: 1 of 1 found corruption"),
        ("failed_at", "running audits", "FAILED: server: error while running audits"),
    ],
)
def test_the_verdict_names_what_has_failed(report, field, value, verdict):
    run, trial = report.kevlar, report.kevlar.trials["kill"]
    parts = run, trial, trial.failover, *run.features, *run.audits
    setattr(next(part for part in parts if hasattr(part, field)), field, value)
    checks.judge(report)
    assert render.text(report).splitlines()[-1].startswith(verdict)


@pytest.mark.parametrize(
    ("healthy", "resumed", "verdict"),
    [(0.0, 0.3, "held"), (0.1, 2, "violated"), (0.8, 2, "held"), (100, 100, "not judged")],
)
def test_if_runs_disagree_responses_may_deviate_as_healthy_ones_do(report, healthy, resumed, verdict):
    report.disagreement, report.healthy_deviation = "logprobs differ", healthy
    report.kevlar.trials["kill"].failover.deviation = resumed
    checks.judge(report)
    assert report.verdict == verdict


def test_a_recovery_passes_only_if_it_was_in_effect_and_never_changes_the_verdict(report):
    report.recoveries = [
        healthy_run("--keep-kv on"),
        healthy_run("--next-epoch on"),
        Run("--reform on", failed_at="starting"),
    ]
    checks.judge(report)
    problems = ["", "--next-epoch had no effect; the log says why", "server: error while starting"]
    assert report.verdict == "held" and [*report.recovery_problems.values()] == problems
    assert re.search(r"--keep-kv on .* passed\n", render.text(report))


def test_the_check_and_the_table_agree_about_files_in_shared_memory(report):
    report.kevlar.trials["kill"].shm_files = 4
    checks.judge(report)
    assert (
        report.verdict == "held" and render.text(report).count("4 left (0.0 MiB), none of them from SGLang-Kevlar") == 2
    )


def test_an_earlier_first_token_raises_only_the_mean_itl(report):
    report.baseline.rounds = [Round.from_token_times([[4, 5, 6, 7], [4, 5, 6, 7]])]
    report.kevlar.rounds = [Round.from_token_times([[2, 5, 6, 7], [4, 5, 6, 7]])]
    assert {row[0]: row[-1] for row in tables.overhead(report).rows[1:-1]} == {
        "output tokens/s": "1.00",
        "mean E2E latency, ms": "1.00",
        "mean TTFT, ms": "0.75",
        "mean ITL, ms": "1.33",
        "median ITL, ms": "1.00",
    }


def test_a_round_with_the_first_three_fields_of_the_format_still_loads():
    assert msgspec.json.decode('{"tokens_per_s": 9, "ttft_ms": 5, "itl_ms": 1}', type=Round) == Round(9, 5, 1, 0, 0)


@pytest.mark.parametrize(("timeout_s", "samples"), [(3600, 3), (0, 1)])
def test_settling_ends_when_the_frontends_are_idle_or_at_its_timeout(monkeypatch, tmp_path, timeout_s, samples):
    monkeypatch.setattr(systems.standby_frontend, "START_DELAY_S", 0)
    monkeypatch.setattr(systems, "SETTLE_TIMEOUT_S", timeout_s)
    system = systems.Kevlar(systems.Deployment("model", 0, tmp_path, server_class=Mock()))
    system.server.busy_cores.side_effect = [1.0, 0.4, 0.01, 0.01]
    system.settle()
    assert system.server.busy_cores.call_count == samples


def test_only_the_named_processes_count_as_busy(tmp_path):
    with Launch(["sh", "-c", "while :; do :; done", ROLES["scheduler"]], tmp_path / "log") as launch:
        systems.wait_until(lambda: launch.busy_cores(ROLES["scheduler"], 0.1) > 0, 60)
        assert launch.busy_cores(ROLES["frontend"], 0.1) == 0


@pytest.mark.parametrize("point", ["constructor", "before a task's step"])
def test_ctrl_c_inside_an_event_loop_ends_the_run_without_a_traceback(point):
    program = TESTS / "unit/programs/interrupted_verify.py"
    run = subprocess.run([sys.executable, program, point], capture_output=True, timeout=60)
    assert (run.stdout, run.stderr) == (b"interrupted\n", b"")


def test_the_page_is_self_contained_even_if_the_server_never_started(report):
    report.kevlar = Run("ours", failed_at="starting")
    checks.judge(report)
    page = render.page(msgspec.json.decode(msgspec.json.encode(report), type=Report))
    assert re.findall(r'(?:src|href)="([^;]*)', page) == ["data:image/png"]
    assert "FAILED: server: error while starting" in page and "<b>" not in page


@pytest.mark.parametrize("ttft_s", [0.002, 2.5, 6.0])
def test_the_plots_label_seconds_as_plain_numbers(ttft_s):
    timeline = SystemResult("ours", -5.0, 3.0, [RequestTimeline(0.0, [ttft_s, ttft_s + 3], [], None, True)])
    figure = plots.comparison([timeline], LatencyTarget(ttft_s=2.0, itl_s=1.0), "")
    for panel in figure.axes[:2]:
        low, high = panel.get_ylim()
        labels = [float(text) for label in panel.get_yticklabels(which="both") if (text := label.get_text())]
        assert sum(low <= label <= high for label in labels) >= 1


def test_only_files_that_no_process_uses_count_as_left(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_memory, "DIRECTORY", tmp_path)
    for name in ("left", "open", "mapped"):
        (tmp_path / name).write_text("x")
    with (tmp_path / "mapped").open("r+") as file:
        mapping = mmap.mmap(file.fileno(), 1)
    with mapping, (tmp_path / "open").open():
        assert shared_memory.unused(shared_memory.files()).keys() == {tmp_path / "left"}


def test_the_command_loads_without_the_engine():
    program = TESTS / "unit/programs/import_without.py"
    assert subprocess.call([sys.executable, program, "numpy,torch,sglang", command.__name__]) == 0
