"""``SGLANG_KEVLAR_REPLACE=auto``: which commands stay SGLang's. `e2e/test_drop_in_servers.py` runs the real servers."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from sglang_kevlar import drop_in
from sglang_kevlar.config.drop_in import report_refusal
from sglang_kevlar.config.flag_table import FLEET_ENVIRONMENT
from sglang_kevlar.runtime.processes.status import StatusWriter
from sglang_kevlar.upstream.command import REPLACE

MODULE = ["-u", "-m", "sglang.launch_server", "--model-path", "org/model"]
SERVE = ["/usr/bin/sglang", "serve", "org/model"]


class ExecutedError(BaseException):
    """Has the command line and the environment of the process that this one would have become."""


@pytest.fixture(autouse=True)
def without_exec(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    def execute(path: str, command: list[str], environment: dict[str, str] | None = None) -> None:
        raise ExecutedError(command, environment or dict(os.environ))

    monkeypatch.setattr(os, "execv", execute)
    monkeypatch.setattr(os, "execve", execute)
    monkeypatch.setattr(drop_in.signals, "exit_on_signal", lambda: None)
    with patch.dict(os.environ, {REPLACE: "auto"}):
        yield


def script_launch(monkeypatch: pytest.MonkeyPatch, status: int, *messages: dict[str, object]) -> list[object]:
    """Replace the launcher. The result gets its flags and the value of the fleet's variable."""
    seen: list[object] = []

    def run(argv, internal=None) -> int:
        seen.extend([argv, os.environ[FLEET_ENVIRONMENT]])
        os.environ["SGLANG_KEVLAR"] = "set by the launcher"
        for message in messages:
            StatusWriter(internal.status_fd).send(message)
        return status

    monkeypatch.setattr(drop_in.launcher, "run", run)
    return seen


def warning_before_sglang(original: list[str], capsys: pytest.CaptureFixture[str]) -> str:
    before = dict(os.environ)
    with pytest.raises(ExecutedError) as executed:
        drop_in.run(original)
    assert executed.value.args == ([sys.executable, *original], before | {REPLACE: "0"})
    (line,) = capsys.readouterr().err.splitlines()
    assert "SGLang's own server runs, without failover" in line and "For failover" in line
    return line


@pytest.mark.parametrize("start", [MODULE, SERVE], ids=["module", "serve"])
@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("--nnodes 2 --node-rank 1 --dist-init-addr head:5000", "--nnodes"),
        ("--disaggregation-mode=decode", "PD worker"),
        ("--elastic-ep-backend mooncake", "surviving ranks"),
        ("--use-ray", "Ray chooses the GPUs"),
        ("--no-such-flag", "unknown flag --no-such-flag"),
    ],
)
def test_a_command_that_we_do_not_serve_stays_sglangs_with_one_line(start, flags: str, reason: str, capsys) -> None:
    assert reason in warning_before_sglang([*start, *flags.split()], capsys)


def test_a_diffusion_server_stays_sglangs(capsys) -> None:
    assert "--model-type diffusion" in warning_before_sglang([*SERVE, "--model-type", "diffusion"], capsys)


def test_the_config_file_counts_like_the_command_line(tmp_path: Path, capsys) -> None:
    (tmp_path / "flags.yaml").write_text("disaggregation-mode: prefill")
    assert "PD worker" in warning_before_sglang([*MODULE, f"--config={tmp_path}/flags.yaml"], capsys)


def test_sglang_starts_after_a_launch_that_never_served(monkeypatch, capsys) -> None:
    script_launch(monkeypatch, 1, {"status": "prepared"}, {"status": "failed", "cause": "it ran out\nof memory"})
    assert ": it ran out of memory. For failover, remove that cause" in warning_before_sglang(MODULE, capsys)


def test_the_preparations_refusal_is_the_reason(monkeypatch, capsys) -> None:
    def run(argv, internal) -> int:
        report_refusal("not supported:\n  --grpc-mode: why\n(--stock runs SGLang's own server)")
        StatusWriter(internal.status_fd).send({"status": "failed", "cause": "the launch was refused"})
        return 78

    monkeypatch.setattr(drop_in.launcher, "run", run)
    assert ": not supported: --grpc-mode: why. " in warning_before_sglang(MODULE, capsys)


@pytest.mark.parametrize(
    ("status", "messages"),
    [(0, []), (1, [{"status": "prepared"}]), (1, [{"status": "ready"}, {"status": "failed", "cause": "gave up"}])],
    ids=["stopped", "killed while it stopped", "has served"],
)
def test_a_launch_that_was_stopped_or_has_served_ends_the_container(monkeypatch, status: int, messages) -> None:
    script_launch(monkeypatch, status, *messages)
    assert drop_in.run(MODULE) == status


@pytest.mark.parametrize(("variable", "fleet"), [(" ", "on"), ("off", "off")])
def test_one_node_is_one_of_a_fleet_unless_the_variable_denies_it(monkeypatch, variable: str, fleet: str) -> None:
    os.environ[FLEET_ENVIRONMENT] = variable
    seen = script_launch(monkeypatch, 0)
    drop_in.run([*MODULE, "--tp", "2", "--nnodes", "1", "--node-rank", "0", "--dist-init-addr", "head:5000"])
    assert seen == [["--model-path", "org/model", "--tp-size", "2"], fleet]


def test_a_command_with_our_flags_fails_with_our_error(capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        drop_in.run([*MODULE, "--drain-timeout", "-1"])
    assert "sglang-kevlar: error: argument --drain-timeout" in capsys.readouterr().err


def test_sglangs_server_gets_the_admin_key_of_our_variable() -> None:
    os.environ["SGLANG_KEVLAR_ADMIN_API_KEY"] = "secret"
    with pytest.raises(ExecutedError) as executed:
        drop_in.run([*SERVE, "--use-ray"])
    command, environment = executed.value.args
    assert command[2:] == ["sglang_kevlar.runtime.stock", "serve", "--model-path", "org/model", "--use-ray"]
    assert environment["SGLANG_KEVLAR_ADMIN_API_KEY"] == "secret"
