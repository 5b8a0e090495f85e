"""Complete runs against a fake server that misbehaves on purpose, to test the verdict itself."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.chaos_world import FakeServer
from kevlar_testing.processes import command_line
from kevlar_testing.waiting import eventually
from sglang_kevlar.chaos import faults, watch
from sglang_kevlar.chaos import run as run_module
from sglang_kevlar.chaos.__main__ import main
from sglang_kevlar.chaos.load import make_prompts
from sglang_kevlar.chaos.scenario import Load
from sglang_kevlar.runtime.processes.process import children

pytestmark = pytest.mark.gate

# each kind of damaged response, by its name in the verdict
RESPONSE_FAULTS = {
    "changed": "changed",
    "short": "short",
    "doubled": "doubled",
    "taken back": "changed",
    "cut": "cut",
    "dropped": "cut",
    "hung": "hung",
    "hung with keep-alives": "hung",
}


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FakeServer]:
    (tmp_path / "run").mkdir()
    with FakeServer(tmp_path / "run") as server:
        yield server


def scenario(tmp_path: Path, **parts: Any) -> str:
    """A short scenario, with ``parts`` as overrides. However short it is, each client gets a response."""
    content: dict[str, Any] = {
        "description": "a test",
        "duration": 0.3,
        "load": {"clients": 3, "prompts": 4, "prompt_tokens": [8], "output_tokens": [4, 20]},
        "faults": [],
        "checks": {"answers": "exact"},
    }
    for name, value in parts.items():
        content[name] = {**content[name], **value} if isinstance(value, dict) else value
    path = tmp_path / "scenario.yaml"
    path.write_text(json.dumps(content))  # JSON is YAML
    return str(path)


def run(server: FakeServer, tmp_path: Path, *arguments: str, **parts: Any) -> tuple[int, dict[str, Any]]:
    """Exit status, and the verdict."""
    out = tmp_path / "out"
    status = main([scenario(tmp_path, **parts), "--url", server.url, "--out", str(out), "--seed", "1", *arguments])
    return status, json.loads((out / "verdict.json").read_text())


def timeline(tmp_path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (tmp_path / "out" / "timeline.jsonl").read_text().splitlines()]


def found(verdict: dict[str, Any], check: str) -> Any:
    return next(one["held"] for one in verdict["checks"] if one["check"] == check)


def test_correct_responses_pass(server: FakeServer, tmp_path: Path) -> None:
    load = {"stream": 0.7, "leave": 0.2, "cache_salt": 0.3, "no_shadow": 0.3}
    checks = {"refused": 0, "ready_within": 5, "stale_shm": 0}
    status, verdict = run(server, tmp_path, duration=1.0, load=load, checks=checks)
    assert status == 0 and verdict["verdict"] == "held", verdict
    assert verdict["requests"].keys() == {"complete", "left"}


@pytest.mark.parametrize("harm", RESPONSE_FAULTS)
@pytest.mark.parametrize("demanded", ["exact", "whole"])
def test_every_damaged_response_is_detected(server: FakeServer, tmp_path: Path, harm: str, demanded: str) -> None:
    server.harm = harm  # the baselines are unaffected: requests for logprobs are served correctly
    load = {"hung_after": 0.5} if RESPONSE_FAULTS[harm] == "hung" else {}
    status, verdict = run(server, tmp_path, load=load, checks={"answers": demanded})
    end = RESPONSE_FAULTS[harm]
    if harm == "changed" and demanded == "whole":
        assert status == 0, verdict  # the response is complete, and its tokens are not checked
    elif harm == "doubled" and demanded == "whole":
        assert status == 1 and verdict["requests"].get("doubled"), verdict
    else:
        assert status == 1 and found(verdict, "answers") is False, verdict
        assert verdict["requests"].get(end), verdict


@pytest.mark.parametrize(
    ("rounding", "harm", "demanded", "held"),
    [
        (1e-5, "changed", "exact", False),
        (9, "changed", "exact", False),
        (0.06, "changed", "whole", True),
        (0.06, "taken back", "whole", False),
    ],
)
def test_exact_output_is_demanded_only_if_two_failure_free_runs_agree(server, tmp_path, rounding, harm, demanded, held):
    server.rounding, server.harm = rounding, harm
    (check,) = run(server, tmp_path)[1]["checks"]
    assert (check["demanded"], check["held"]) == (demanded, held)
    assert ("logprobs differ by 0.06 nats" in check["note"]) == held


@pytest.mark.parametrize("harm", ["status", "error"])
def test_an_explicit_error_counts_as_refused_not_as_cut(server: FakeServer, tmp_path: Path, harm: str) -> None:
    server.harm = harm
    status, verdict = run(server, tmp_path, checks={"answers": "any", "refused": 0})
    assert status == 1 and found(verdict, "refused") is False
    assert verdict["requests"].keys() == {"refused"}
    status, _ = run(server, tmp_path, checks={"answers": "any", "refused": 1_000_000})
    assert status == 0


def test_a_run_without_responses_is_not_judged(server: FakeServer, tmp_path: Path) -> None:
    server.harm = "status"
    status, verdict = run(server, tmp_path)
    assert status == 1 and verdict["verdict"] == "not judged"


def test_divergence_at_a_tie_is_accepted(server: FakeServer, tmp_path: Path) -> None:
    server.harm, server.tie_at = "changed", 5
    fixed = {"output_tokens": [10, 10]}
    status, verdict = run(server, tmp_path, load=fixed)
    assert status == 0 and verdict["requests"].get("tie"), verdict
    status, verdict = run(server, tmp_path, load=fixed, checks={"tie": 1e-9})
    assert status == 1 and verdict["requests"].get("changed"), verdict


def test_a_stall_is_measured(server: FakeServer, tmp_path: Path) -> None:
    server.harm = "stall"
    status, verdict = run(server, tmp_path, checks={"stall_ms": 200})
    assert status == 1 and found(verdict, "stall_ms") is False
    assert verdict["stall_ms"]["max"] >= 300
    assert found(verdict, "answers") is True, "the keep-alives of a stall do not damage a response"
    server.harm = ""
    assert run(server, tmp_path, checks={"stall_ms": 5000})[0] == 0


def test_migrated_requests_must_report_their_redirects(server: FakeServer, tmp_path: Path) -> None:
    server.moved = 2  # the status reports this for each failover, but no response does
    kill = [{"at": 0.2, "do": "kill"}]
    status, verdict = run(server, tmp_path, faults=kill, checks={"redirects_marked": True})
    assert status == 1 and found(verdict, "redirects_marked") is False


def test_kills_are_counted_take_effect_and_spare_one_group(server: FakeServer, tmp_path: Path) -> None:
    before = {name: server.pid(f"g{group}.{name}") for group in (0, 1) for name in ("rank0", "supervisor")}
    kill = {"every": 0.05, "do": "kill", "group": "random", "process": ["rank", "detokenizer", "supervisor"]}
    checks = {"failovers_at_least": 6, "ready_within": 30}
    status, verdict = run(server, tmp_path, "--kills", "6", faults=[kill], checks=checks)
    assert status == 0, verdict
    assert verdict["kills"] == verdict["groups_lost"] == verdict["failovers"]["count"] == 6
    assert before != {name: server.pid(f"g{group}.{name}") for group in (0, 1) for name in ("rank0", "supervisor")}
    events = timeline(tmp_path)
    down: set[int] = set()
    for event in events:
        if event["event"] == "group":
            (down.discard if event["state"] == "ready" else down.add)(event["group"])
        assert len(down) < 2, "both groups at once"
        if event["event"] == "fault":
            assert not down, "a fault while a group was down"


def test_the_output_tells_the_kill_the_failover_and_the_conclusion_in_words(
    server: FakeServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(server, tmp_path, faults=[{"at": 0.2, "do": "kill", "group": 1}], checks={"failovers_at_least": 1})
    out = capsys.readouterr().out
    assert "killing g1.rank0 (pid " in out and "worker group 1 failed (" in out
    assert out.endswith("PASSED: all checks passed, and every complete response matches a failure-free run\n")
    assert " passed\n" in out and "held" not in out
    run(server, tmp_path, checks={"failovers_at_least": 1})
    assert capsys.readouterr().out.endswith("FAILED: these checks failed: failovers_at_least\n")
    run(server, tmp_path, checks={"growth_mb": 1})
    assert capsys.readouterr().out.endswith("INCONCLUSIVE: these checks could not be evaluated: growth_mb\n")


def test_the_same_seed_gives_the_same_faults(server: FakeServer, tmp_path: Path) -> None:
    kill = {"every": 0.05, "jitter": 0.5, "do": "kill", "group": "random", "process": ["rank", "detokenizer"]}
    chosen = []
    for _ in range(2):
        run(server, tmp_path, "--kills", "5", faults=[kill])
        chosen.append([event["process"] for event in timeline(tmp_path) if event["event"] == "fault"])
    assert chosen[0] == chosen[1] and len(set(chosen[0])) > 1


def test_all_groups_are_killed_with_allow_total_loss(server: FakeServer, tmp_path: Path) -> None:
    kill = {"at": 0.2, "do": "kill", "group": "all", "allow_total_loss": True}
    status, verdict = run(server, tmp_path, faults=[kill], checks={"ready_within": 30})
    assert status == 0 and verdict["kills"] == 2, verdict


def test_a_failover_count_out_of_bounds_is_a_violation(server: FakeServer, tmp_path: Path) -> None:
    status, verdict = run(server, tmp_path, checks={"failovers_at_least": 1})
    assert status == 1 and found(verdict, "failovers_at_least") is False
    kill = [{"at": 0.2, "do": "kill"}]
    status, verdict = run(server, tmp_path, faults=kill, checks={"failovers_at_most": 0})
    assert status == 1 and found(verdict, "failovers_at_most") is False


def test_growth_is_not_judged_after_a_short_observation(server: FakeServer, tmp_path: Path) -> None:
    status, verdict = run(server, tmp_path, checks={"growth_mb": 1, "growth_files": 0})
    assert status == 1 and found(verdict, "growth_mb") is None and found(verdict, "growth_files") is None


def test_stale_shared_memory_of_past_epochs_is_found(server: FakeServer, tmp_path: Path) -> None:
    left = Path("/dev/shm/kevlar-0123abcd-g0e0.window0.0")
    left.write_bytes(b"")
    try:
        status, verdict = run(server, tmp_path, checks={"stale_shm": 0})
    finally:
        left.unlink()
    assert status == 1 and found(verdict, "stale_shm") is False


def test_a_stopped_process_is_continued(server: FakeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(faults, "EFFECT_TIMEOUT_S", 0.1)  # this server does not detect stopped processes
    stops = [
        {"at": 0.1, "do": "slow", "seconds": 0.4},
        {"at": 0.2, "do": "stop", "process": "detokenizer", "seconds": 0.2, "group": 0},
    ]
    run(server, tmp_path, duration=0.6, faults=stops)
    for group in (0, 1):
        for name in ("rank0", "detokenizer"):
            state = Path(f"/proc/{server.pid(f'g{group}.{name}')}/stat").read_text().rpartition(") ")[2][0]
            assert state == "S", name


@pytest.mark.alone
def test_resource_hogs_exit_with_the_run(server: FakeServer, tmp_path: Path) -> None:
    hogs = [{"at": 0.1, "do": "starve", "seconds": 600, "loops": 2}, {"at": 0.1, "do": "memory", "seconds": 600}]
    hogs[1]["leave"] = 100_000  # GiB, so nothing is allocated
    assert run(server, tmp_path, faults=hogs)[0] == 0
    left = [pid for pid in children(os.getpid()) if "chaos.resource_hog" in command_line(pid)]
    assert not left


def test_an_open_loop_is_bounded(server: FakeServer, tmp_path: Path) -> None:
    server.pace = 0.05
    load = {"clients": 0, "rate": 200, "in_flight": 4}
    status, verdict = run(server, tmp_path, duration=1.0, load=load)
    assert status == 0 and verdict["unsent"] > 0
    assert verdict["requests"]["complete"] < 100


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_prompt_file_saved_on_windows_is_read(encoding: str, tmp_path: Path) -> None:
    file = tmp_path / "texts.txt"
    file.write_text("Für wen?\n\nWozu?\n", encoding)
    assert make_prompts(Load(clients=1, texts=str(file)), 1) == ["Für wen?", "Wozu?"]


def test_a_missing_prompt_file_is_an_error(
    server: FakeServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = scenario(tmp_path, load={"texts": "none.txt"})
    assert main([path, "--url", server.url, "--out", str(tmp_path / "out")]) == 2
    assert "none.txt" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ({"at": 0, "do": "kill", "group": 7}, "2 groups"),
        ({"at": 0, "do": "error"}, "--allow-chaos"),
        ({"at": 0, "do": "frames"}, "--allow-chaos"),
    ],
)
def test_a_scenario_that_does_not_fit_the_server_is_rejected(
    server: FakeServer, tmp_path: Path, capsys: pytest.CaptureFixture[str], fault: dict[str, Any], said: str
) -> None:
    path = scenario(tmp_path, faults=[fault])
    urls = ["--url", f"{server.url}/none", "--admin-url", server.url]  # the second one has the status
    assert main([path, *urls, "--out", str(tmp_path / "out")]) == 2
    assert said in capsys.readouterr().err


def test_an_interrupted_run_still_gives_a_verdict(server: FakeServer, tmp_path: Path) -> None:
    path, out = scenario(tmp_path), tmp_path / "out"
    command = [sys.executable, "-m", "sglang_kevlar.chaos", path, "--url", server.url, "--out", str(out)]
    process = subprocess.Popen([*command, "--minutes", "30"], stdout=subprocess.DEVNULL)
    try:
        eventually(lambda: "references" in ((out / "timeline.jsonl").read_text() if out.exists() else ""))
        time.sleep(0.5)
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
    finally:
        process.kill()
        process.wait()
    assert json.loads((out / "verdict.json").read_text())["verdict"] == "held"


def test_slow_baselines_do_not_delay_the_faults_beyond_their_budget(
    server: FakeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The budget holds even if responses are so slow that all baselines together would take many times as long."""
    monkeypatch.setattr(run_module, "MIN_BASELINE_BUDGET_S", 0.5)
    monkeypatch.setattr(run_module, "PROGRESS_INTERVAL_S", 0.15)
    server.thinking = 0.2
    kill = [{"every": 0.1, "do": "kill"}]
    began = time.monotonic()
    status, verdict = run(server, tmp_path, duration=1.0, load={"prompts": 500}, faults=kill)
    assert time.monotonic() - began < 50, "100 s for the answers without faults"
    assert status == 0 and verdict["kills"] > 0 and 1 <= verdict["prompts"] < 20, verdict
    assert " of 500 baselines fetched" in capsys.readouterr().out

    server.thinking = 1.2  # a busy server: the first baseline alone takes more than twice the budget
    status, verdict = run(server, tmp_path)
    assert status == 0 and verdict["prompts"] == 1 and found(verdict, "answers") is True

    monkeypatch.setattr(run_module, "FIRST_BASELINE_GRACE_S", 0.5)
    server.thinking = 60  # not even one baseline arrives in time
    status, verdict = run(server, tmp_path, duration=1.0, faults=kill)
    assert status == 1 and verdict["kills"] > 0 and verdict["requests"]["complete"] > 0
    assert found(verdict, "answers") is None, "there are no baselines to compare with"


def interrupted_after(seconds: float) -> threading.Timer:
    timer = threading.Timer(seconds, os.kill, (os.getpid(), signal.SIGINT))
    timer.start()
    return timer


def test_a_run_interrupted_before_the_first_fault_is_not_judged(server: FakeServer, tmp_path: Path) -> None:
    server.thinking = 60
    timer = interrupted_after(1)
    checks = {"failovers_at_least": 1, "ready_within": 5}
    status, verdict = run(server, tmp_path, "--minutes", "9", faults=[{"every": 1, "do": "kill"}], checks=checks)
    timer.join()
    assert status == 1 and verdict["verdict"] == "not judged" and verdict["seconds"] < 30
    assert found(verdict, "failovers_at_least") is None and found(verdict, "ready_within") is True


def test_an_interrupted_run_does_not_wait_forever_for_requests(
    server: FakeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_module, "STOP_TIMEOUT_S", 0.5)
    server.harm = "hung"
    timer = interrupted_after(1)
    status, verdict = run(server, tmp_path, "--minutes", "9", checks={"redirects_marked": True})
    timer.join()
    assert status == 1 and verdict["verdict"] == "not judged" and verdict["seconds"] < 20
    assert found(verdict, "redirects_marked") is None


def test_a_server_that_never_responds_is_reported_with_the_cause(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(watch, "REQUEST_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        assert main(["kills", "--url", url, "--out", str(tmp_path)]) == 2
    assert f"{url} is unreachable: TimeoutError" in capsys.readouterr().err
