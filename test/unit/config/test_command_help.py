"""`--help` fits two screens and names real flags, and `--help-all` has the others."""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys

import pytest

from sglang_kevlar import launch_router
from sglang_kevlar.cluster import join_config
from sglang_kevlar.config import cli, command_help, flag_errors
from sglang_kevlar.config.flag_table import FLAGS

pytestmark = pytest.mark.gate

SCREEN_LINES, SCREEN_COLUMNS = 24, 80
HELPS = {"serve": cli.HELP, "router": launch_router.HELP, "worker-group": join_config.HELP}


def output_of(*arguments: str) -> str:
    return subprocess.check_output([sys.executable, "-m", "sglang_kevlar", *arguments], text=True, timeout=120)


def flags_in(text: str) -> set[str]:
    return set(re.findall(r"(?<![\w-])--[a-z0-9-]+", text))


@pytest.mark.parametrize("command", [*HELPS, "ctl", "chaos", "verify", "install-engine"])
def test_help_fits_two_screens(command: str) -> None:
    lines = output_of(command, "--help").splitlines()
    assert sum(max(1, -(-len(line) // SCREEN_COLUMNS)) for line in lines) <= 2 * SCREEN_LINES
    if command in HELPS:
        assert lines == HELPS[command].short_text().splitlines()
        assert "example:" in lines and "--help-all" in lines[-1]


@pytest.mark.parametrize("flag", ["-h", "--he", "--hel", "--help"])
def test_each_spelling_of_help_prints_the_short_help(flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_:
        cli.split_args(["--model-path", "m", flag])
    assert exit_.value.code == 0 and capsys.readouterr().out == cli.HELP.short_text() + "\n"


@pytest.mark.parametrize("token", ["--h", "--host", "--health-ch", "--help-me", "help", "--", "-"])
def test_other_flags_and_their_abbreviations_do_not_ask_for_help(token: str) -> None:
    assert not command_help.is_requested([token])


@pytest.mark.parametrize("flags", [["--demo"], ["--worker-groups", "0"], ["--nnodes", "2"], ["--stock"]])
def test_help_wins_over_flags_that_would_download_refuse_or_start(flags: list[str]) -> None:
    assert output_of("serve", *flags, "--hel") == cli.HELP.short_text() + "\n"


@pytest.mark.parametrize("flag", ["--help-all", "--help-a"])
def test_help_all_of_a_worker_group_has_every_flag(flag: str) -> None:
    shown = flags_in(output_of("worker-group", flag))
    assert {cli.option(name) for name, each in FLAGS.items() if each.remote != "rejected"} <= shown
    assert {"--join", "--cloud-notices"} <= shown


def test_help_all_of_the_router_has_our_flags_and_sglang_routers() -> None:
    text = output_of("router", "--help-all")
    assert {"--relay-memory", "--service-discovery", "--cb-timeout-duration-secs"} <= flags_in(text)
    assert "\n  --worker-groups N" not in text


def test_help_all_ends_without_a_traceback_when_its_reader_leaves() -> None:
    command = [sys.executable, "-m", "sglang_kevlar", "router", "--help-all"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.close()
        assert process.stderr.read() == b""
    assert process.returncode in (0, -signal.SIGPIPE)


@pytest.mark.parametrize(
    ("command", "own"),
    [
        ("serve", set()),
        ("router", {"--check"}),
        ("worker-group", {"--join", "--name", "--standby", "--prefill", "--spare"}),
    ],
)
def test_short_help_names_only_flags_that_exist(command: str, own: set[str]) -> None:
    shown = flags_in(" ".join([*HELPS[command].common_flags, *HELPS[command].example]))
    assert {flag for flag in shown if not flag_errors.is_full_flag_name(flag)} == {*own, "--dry-run"}


def test_example_of_the_server_is_a_valid_command_line() -> None:
    arguments = shlex.split(" ".join(cli.HELP.example).replace("\\", "").removeprefix(cli.PROG))
    kevlar, theirs = cli.split_args(arguments)
    flag_errors.exit_on_mistake(theirs)
    assert kevlar.worker_groups == 2
