"""Parsing of our flags: which are ours, which pass through to SGLang, and which values are rejected."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from kevlar_testing import warm
from sglang_kevlar.config import cli
from sglang_kevlar.config.flag_table import FLAGS
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.config.support_matrix import fields_of
from sglang_kevlar.upstream.releases import SUPPORTED

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")


def test_sglang_flags_pass_through_in_order_and_ours_are_removed():
    args, rest = cli.split_args(
        [
            "--model-path",
            "m",
            "--worker-groups",
            "3",
            "--lora-paths",
            "a=x",
            "b=y",
            "--hang-timeout=5",
            "--tp-size",
            "2",
        ]
    )
    assert (args.worker_groups, args.hang_timeout) == (3, 5.0)
    assert rest == ["--model-path", "m", "--lora-paths", "a=x", "b=y", "--tp-size", "2"]


def test_a_switch_takes_no_value():
    args, rest = cli.split_args(["--allow-chaos", "--worker-groups", "3", "m"])
    assert args == KevlarArgs(allow_chaos=True, worker_groups=3) and rest == ["m"]


def test_an_empty_command_line_gives_the_struct_defaults():
    assert cli.split_args([]) == (KevlarArgs(), [])


@pytest.mark.parametrize("token", ["--worker-group", "--hang", "--hold", "-w"])
def test_no_abbreviation_of_ours_swallows_a_flag_of_sglang(token):
    args, rest = cli.split_args([token, "7"])
    assert args == KevlarArgs()
    assert rest == [token, "7"]


def test_flags_after_a_double_dash_pass_through():
    assert cli.split_args(["--", "--worker-groups", "9"]) == (KevlarArgs(), ["--", "--worker-groups", "9"])


def test_our_flag_names_do_not_collide_with_sglangs():
    for version in SUPPORTED:
        assert not set(KevlarArgs.__struct_fields__) & fields_of(version)


def test_every_setting_has_a_flag_with_help_and_survives_json():
    args, _ = cli.split_args(["--run-dir", "/tmp/x"])
    assert msgspec.json.decode(msgspec.json.encode(args), type=KevlarArgs) == args
    for field in KevlarArgs.__struct_fields__:
        assert FLAGS[field].help


def test_only_a_flag_that_takes_seconds_asks_for_seconds():
    parser = cli.FlagParser(cli.PROG)
    cli.add_flags(parser)
    for action in parser._actions:
        if action.type in (int, float) and action.nargs is None:
            assert ("seconds" in FLAGS[action.dest].check(-2)) == (action.metavar == "SECONDS"), action.dest


@pytest.mark.parametrize(
    ("argv", "flag"),
    [
        (["--worker-groups", "two"], "--worker-groups"),
        (["--worker-groups"], "--worker-groups"),
        (["--worker-groups", "2", "--standby-groups", "2"], "--standby-groups"),
        (["--standby-groups", "-1"], "--standby-groups"),
        (["--spare-ranks", "-1"], "--spare-ranks"),
        (["--spare-ranks", "1", "--reform", "off"], "--spare-ranks"),
        (["--reform", "maybe"], "--reform"),
        (["--hold-queue", "-1"], "--hold-queue"),
        (["--worker-api-key", "key\n"], "--worker-api-key"),
        (["--stream-keep-alive", "-1"], "--stream-keep-alive"),
        (["--stream-retention", "0"], "--stream-retention"),
        (["--stream-retention", "inf"], "--stream-retention"),
        (["--stream-memory", "0"], "--stream-memory"),
        (["--stream-memory", "1.5"], "--stream-memory"),
        (["--hang-timeout", "0"], "--hang-timeout"),
        (["--hang-timeout", "nan"], "--hang-timeout"),
        (["--start-timeout", "inf"], "--start-timeout"),
        (["--error-budget", "0"], "--error-budget"),
        (["--poison-deaths", "0"], "--poison-deaths"),
        (["--journal-interval", "0"], "--journal-interval"),
        (["--restart-backoff", "5", "--restart-backoff-max", "1"], "--restart-backoff-max"),
        (["--run-dir", ""], "--run-dir"),
        (["--shadow-transport", "pigeon"], "--shadow-transport"),
        (["--listen", "nowhere"], "--listen"),
        (["--listen", "10.0.0.1:1000"], "--listen"),
        (["--listen", "127.0.0.1:1000", "--cluster-key-file", "/none"], "--cluster-key-file"),
        (["--lease", "0.1"], "--lease"),
        (["--worker-urls", "http://a:1,http://b:1"], "--worker-urls"),
        (["--worker-urls", "http://a:1", "ftp://b:1"], "--worker-urls"),
        (["--worker-urls", "http://a:1", "a:1/"], "--worker-urls"),
        (["--worker-urls", "http://me:secret@a:1"], "--worker-urls"),
        (["--worker-urls", "http://a:123456"], "--worker-urls"),
        (["--moved-answers", "some"], "--moved-answers"),
        (["--host-label", "a/b"], "--host-label"),
        (["--listen", "127.0.0.1:1000", "--worker-groups", "0", "--standby-groups", "1"], "--standby-groups"),
    ],
)
def test_a_bad_value_exits_2_and_names_the_flag(argv, flag, capsys):
    with pytest.raises(SystemExit) as exit_:
        cli.split_args(argv)
    assert exit_.value.code == 2
    error = capsys.readouterr().err.splitlines()[-1]
    assert f"argument {flag}:" in error


def test_several_urls_follow_one_flag_as_with_sglang_router():
    argv = ["--worker-urls", "http://a:30000/", " b:30000", "https://[::1]:8000", "--tp-size", "2"]
    args, rest = cli.split_args(argv)
    assert args.worker_urls == ("http://a:30000", "http://b:30000", "https://[::1]:8000")
    assert rest == ["--tp-size", "2"]
    assert cli.split_args(["--worker-groups", "0", "--worker-urls", "http://a:1"])[0].worker_groups == 0


def test_left_open_lists_the_deferred_flags_that_were_not_given():
    assert cli.left_open(["--model-path", "m"]) == ["worker_groups", "hold_timeout"]
    assert cli.left_open(["--worker-groups=2", "--hang-timeout", "5"]) == ["hold_timeout"]
    assert cli.left_open(["--hold-timeout", "60", "--worker-groups", "1"]) == []
    assert cli.left_open(["--", "--worker-groups", "1"]) == ["worker_groups", "hold_timeout"]


def test_standby_groups_alone_raises_the_number_of_worker_groups():
    args, _ = cli.split_args(["--standby-groups", "2"])
    assert (args.worker_groups, args.standby_groups) == (3, 2)


def test_zero_local_groups_are_accepted_with_listen():
    args, _ = cli.split_args(["--worker-groups", "0", "--listen", "[::1]:1000"])
    assert (args.worker_groups, args.listen) == (0, "[::1]:1000")


def test_config_imports_nothing_heavy():
    command = [sys.executable, PROGRAMS / "print_imported_modules.py", "sglang_kevlar.config.cli"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=50)
    assert not {"torch", "sglang", "zmq"} & set(done.stdout.split())


def test_stock_execs_sglangs_own_server_with_the_remaining_flags(monkeypatch):
    became = []
    monkeypatch.setattr(os, "execve", lambda path, argv, environment: became.append(argv))
    with pytest.raises(SystemExit):  # the real execve does not return, so the code after it does not matter
        cli.split_args(["--stock", "--model-path", "m", "--worker-groups", "-1"])
    assert became == [[sys.executable, "-m", "sglang_kevlar.runtime.stock", "--model-path", "m"]]


def test_help_shows_our_flags_and_sglangs(capfd):
    done = warm.program(PROGRAMS / "print_help.py")
    assert done.returncode == 0, done.stderr
    ours, _, theirs = done.stdout.partition("\nSGLang\n")
    assert "SGLang-Kevlar:" in ours and "--worker-groups" in ours and "--stock" in ours
    assert "--tensor-parallel-size" in theirs and "--mem-fraction-static" in theirs
