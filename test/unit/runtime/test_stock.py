"""``--stock`` starts SGLang's own server with every key that ours would have had, and shows none of them."""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path

import pytest

from sglang_kevlar.config import cli, flag_errors, given_flags, secret_flags
from sglang_kevlar.runtime import stock


class ExecutedError(Exception):
    pass


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """Returns the command line of the process that ``--stock`` becomes, whose environment is then in effect."""

    def execve(path: str, command: list[str], environment: dict[str, str]) -> None:
        monkeypatch.setenv(secret_flags.ENVIRONMENT, environment.get(secret_flags.ENVIRONMENT, "[]"))
        raise ExecutedError(command)

    def start(flags: str, config: str = "") -> list[str]:
        (tmp_path / "flags.yaml").write_text(config)
        argv = ["--stock", "--model-path", "dummy", *flags.split(), "--config", str(tmp_path / "flags.yaml")]
        argv = given_flags.with_canonical_names(argv)
        with pytest.raises(ExecutedError) as executed:
            cli.split_args(argv, given_flags.in_file(argv))
        return executed.value.args[0]

    monkeypatch.setattr(os, "execve", execve)
    return start


@pytest.mark.parametrize(
    ("flags", "config", "keys"),
    [
        ("", "", ("secret variable", "-secret variable")),
        ("--admin-api-key= --api-key secret-a", "", ("secret-a", "-secret variable")),
        ("--admin-api secret-b --api-key=secret-a", "api-key: secret-c", ("secret-a", "secret-b")),
        ("", "api-key: secret-c\nadmin-api-key: secret-d\nworker-groups: 2", ("secret-c", "secret-d")),
    ],
    ids=["variable", "empty flag", "flags", "config file"],
)
def test_sglang_gets_every_key_and_the_command_line_has_none(start, monkeypatch, flags, config, keys) -> None:
    from sglang.srt import server_args

    monkeypatch.setenv("SGLANG_KEVLAR_ADMIN_API_KEY", "-secret variable")
    monkeypatch.setenv("SGLANG_KEVLAR_API_KEY", "secret variable\n")
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)
    command = start(flags, config)
    assert command[:3] == [sys.executable, "-m", stock.__name__]
    assert not [word for word in command if "secret-" in word or "secret " in word]

    with flag_errors.accepting_extra_flags(dropped=()):
        parsed = server_args.prepare_server_args(stock.with_keys(command[3:]))

    assert (parsed.api_key, parsed.admin_api_key) == keys


def test_dropped_flags_are_named_without_their_values(start, capsys) -> None:
    start("--worker-groups 2 --worker-api-key=secret --tp 2 --worker-groups 3", "admin-port: 30001")
    warning = "--stock drops what SGLang does not have: --admin-port, --worker-groups, --worker-api-key"
    assert capsys.readouterr().err == f"sglang-kevlar: warning: {warning}\n"

    start("--tp 2")
    assert capsys.readouterr().err == ""
