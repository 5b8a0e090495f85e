#!/usr/bin/env python3
"""Write docs/flags.md: every flag of our commands, as their parsers have it.

python scripts/flag_reference.py              # test/unit/test_flag_reference.py holds the page to it
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from sglang_kevlar import shadow_sizing
from sglang_kevlar.chaos import __main__ as chaos
from sglang_kevlar.cluster import join_config, serving
from sglang_kevlar.config import cli, support_matrix
from sglang_kevlar.ctl import __main__ as ctl
from sglang_kevlar.install_engine import __main__ as install_engine
from sglang_kevlar.router.flags import FLAGS
from sglang_kevlar.router.translation import note_of

PAGE = Path(__file__).resolve().parents[1] / "docs/flags.md"
_INTRODUCTION = """# Flags

`python scripts/flag_reference.py` writes this page from the parsers of the commands, whose `--help` says the same.
[Operations](operations.md) shows how the flags are used. The YAML file of `--config` can have SGLang's and ours.
"""


class Command(NamedTuple):
    run: Callable[[list[str]], object]
    does: str


_ROUTER = """## launch_router

`python -m sglang_kevlar.launch_router` [stands in front of SGLang servers](router.md). It takes the flags of
`launch_server` that do not concern worker groups, and [those of sglang-router](from-sglang-router.md), also their
beginnings. `--check` says what becomes of them in your command, and ends.
"""

_SGLANG = """## SGLang's flags

A version in brackets says that only that one has the flag. The first table has what is refused, the second what becomes
of requests whose worker group is lost:

* **continued exactly**: the client gets the answer that it would have got. In half precision that needs the KV of the
  lost group; see `--dtype`.
* **continued by computing again**: the answer goes on behind the last delivered token. Groups copy no KV from each
  other, so in half precision a near-tie may fall the other way.
* **ends with a clear error**: a request that has delivered a part of its answer ends with an error that says why.
  Others run again.

"Tested by" names a test that started the feature. The server warns once at its start of what never ran.
"""

#: by the heading of their section
COMMANDS = {
    "launch_server": Command(
        cli.split_args,
        "serves. It takes [SGLang's flags](#sglangs-flags), too. Times are in seconds.",
    ),
    "launch_worker_group": Command(
        join_config.split_args,
        "starts one worker group that joins a server on another host. `--run-dir`, `--cluster-key-file`, "
        "`--host-label` and `--advertise` are this host's own. Any other flag that is not given, SGLang's included, "
        "has the server's value.",
    ),
    "ctl": Command(
        ctl.main,
        "looks after a running server. It ends with status 0 (done), 1 (refused, or not in time), 2 (wrong command "
        "line), 3 (nobody answers) or 4 (wrong key). It needs neither torch nor SGLang.",
    ),
    "chaos": Command(
        chaos.main,
        "[breaks a staging server on purpose](operations.md#faults-on-purpose). It ends with status 0 (all checks "
        "held), 1 (one did not, or could not be judged) or 2 (the scenario is wrong, or cannot be run here).",
    ),
    "install-engine": Command(install_engine.main, "[installs SGLang](install.md)."),
    "shadow_sizing": Command(
        shadow_sizing.main,
        "says what memory and bandwidth a shadow takes. It reads the model's `config.json` and nothing else.",
    ),
    "cluster.serving": Command(
        serving.main,
        "ends with status 0 when a frontend sends requests to the group, for [readiness probes](placement.md). The "
        "server's `--api-key` is in `SGLANG_KEVLAR_API_KEY`.",
    ),
}
#: a help text's own words for the default, at its end
_DEFAULT = re.compile(r"[.;]? *[Dd]efault:? ([^;]+?)\.?$")


class _Parser(Exception):
    """No error: it carries the parser out of a command that was about to use it."""


class Argument(NamedTuple):
    name: str
    default: str
    meaning: str


def parser_of(command: Callable[[list[str]], object]) -> argparse.ArgumentParser:
    """The parser with which ``command`` reads its command line."""

    def stop(self: argparse.ArgumentParser, *_: object) -> None:
        raise _Parser(self)

    with mock.patch.object(argparse.ArgumentParser, "parse_args", stop):
        try:
            command([])
        except _Parser as caught:
            parser: argparse.ArgumentParser = caught.args[0]
            return parser
    raise AssertionError(f"{command} has no parser")


def arguments(parser: argparse.ArgumentParser) -> list[Argument]:
    """Those of subcommands too, each once, with the subcommands that have it where not all do."""
    skipped = argparse._HelpAction | argparse._SubParsersAction
    own = [_argument(parser, action) for action in parser._actions if not isinstance(action, skipped)]
    having: dict[Argument, list[str]] = {}
    flags = {name: arguments(command) for name, (command, _) in subcommands(parser).items()}
    for name, rows in flags.items():
        for row in rows:
            if row.name.startswith("-"):
                having.setdefault(row, []).append(name)
    for row, names in having.items():
        everywhere = len(names) == sum(map(bool, flags.values()))
        own.append(row if everywhere else row._replace(meaning=f"`{'`, `'.join(names)}`: {row.meaning}"))
    return own


def subcommands(parser: argparse.ArgumentParser) -> dict[str, tuple[argparse.ArgumentParser, str]]:
    """With what each does."""
    return {
        name: (action.choices[name], choice.help or "")
        for action in parser._actions
        if isinstance(action, argparse._SubParsersAction)
        for name, choice in zip(action.choices, action._choices_actions, strict=True)
    }


def _argument(parser: argparse.ArgumentParser, action: argparse.Action) -> Argument:
    value = ""
    if action.nargs != 0:
        choices = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else ""
        value = str(action.metavar or choices or action.dest.upper()) + (" ..." if action.nargs == "+" else "")
    text = parser._get_formatter()._expand_help(action) if action.help else ""
    if found := _DEFAULT.search(text):
        text, default = text[: found.start()], found[1]
    else:
        given = action.default not in (None, (), argparse.SUPPRESS) and action.nargs != 0
        default = str(action.default) if given else ""
    name = " ".join(filter(None, [", ".join(action.option_strings), value]))
    return Argument(name, default, text.strip().removesuffix(".") + ".")


def _table(head: str, rows: Iterable[Iterable[str]]) -> list[str]:
    columns = head.count("|") - 1
    return [head, "|" + " --- |" * columns, *(f"| {' | '.join(_cells(row))} |" for row in rows), ""]


def _cells(row: Iterable[str]) -> list[str]:
    return [text.replace("|", "\\|") for text in row]


def _section(name: str, command: Command, above: list[Argument]) -> list[str]:
    """``above``: arguments that the page has already, and that are only named here."""
    parser = parser_of(command.run)
    lines = [f"## {name}", "", f"`{parser.prog}` {command.does}", ""]
    if commands := subcommands(parser):
        shown = [(f"`{' '.join([name, *_positionals(of)])}`", does) for name, (of, does) in commands.items()]
        lines += _table("| command | what it does |", shown)
    known = {(row.name, row.meaning) for row in above}
    own = [row for row in arguments(parser) if (row.name, row.meaning) not in known]
    lines += _table("| flag | default | meaning |", [(f"`{row.name}`", row.default, row.meaning) for row in own])
    if same := [row for row in arguments(parser) if row not in own]:
        names = ", ".join(f"`{row.name.partition(' ')[0]}`" for row in same)
        lines += [f"As for `launch_server`: {names}.", ""]
    return lines


def _positionals(parser: argparse.ArgumentParser) -> list[str]:
    return [row.name for row in arguments(parser) if not row.name.startswith("-")]


def page() -> str:
    server = arguments(parser_of(cli.split_args))
    lines = [_INTRODUCTION]
    for name, command in COMMANDS.items():
        lines += _section(name, command, server if name == "launch_worker_group" else [])
    rows = [(f"`{f.name}`", f"{f.fate}: {note_of(f).says}".removesuffix(": "), f.otherwise) for f in FLAGS]
    lines += [_ROUTER, *_table("| flag of sglang-router | here | if not given |", rows)]
    return "\n".join([*lines, _SGLANG, support_matrix.markdown()]).rstrip() + "\n"


if __name__ == "__main__":
    PAGE.write_text(page())
