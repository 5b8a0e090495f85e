#!/usr/bin/env python3
"""Generate docs/reference/flags.md from the argument parsers of all commands.

Run `python scripts/flag_reference.py`. test/unit/test_flag_reference.py checks that the page is up to date.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Iterable
from itertools import groupby
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from sglang_kevlar import shadow_sizing
from sglang_kevlar.chaos import __main__ as chaos
from sglang_kevlar.cluster import join_config, serving
from sglang_kevlar.config import cli, feature_names, support_matrix
from sglang_kevlar.ctl import __main__ as ctl
from sglang_kevlar.install_engine import __main__ as install_engine
from sglang_kevlar.router.flags import FLAGS
from sglang_kevlar.router.translation import note_of
from sglang_kevlar.verify.server import command as verify

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/flags.md"
_INTRODUCTION = """# Flags

`python scripts/flag_reference.py` generates this page from the commands' parsers, so it matches their help.
`--help` of a server, router or worker group shows the common flags, and `--help-all` the rest.
[Run a server](../guides/run-a-server.md) shows how to use the flags.
The YAML file of `--config` can contain the flags of both SGLang and SGLang-Kevlar.
A setting that SGLang-Kevlar no longer has is ignored with a warning.

[Concepts](../getting-started/concepts.md#names-in-flags-and-metrics) explains the names in flags, such as
*worker group*, *epoch* and *shadow*.
"""


class Command(NamedTuple):
    run: Callable[[list[str]], object]
    #: Completes a sentence whose subject is the command.
    description: str


_ROUTER = """## launch_router

`python -m sglang_kevlar.launch_router` [routes to unmodified SGLang servers](../guides/router.md).
It accepts the flags of `launch_server` that do not concern worker groups, and
[sglang-router's flags](../guides/migrate-from-sglang-router.md), which may be abbreviated.
`--check` reports how each flag in your command is handled, and exits.

In the table, *obeyed* means that the flag works as it does in sglang-router. If another flag follows that word, the
router translates sglang-router's flag into it. *Different* means that the flag is accepted, but the router behaves as
described instead. A flag *without effect* is accepted and ignored. A *refused* flag stops the start with an error.
"""

_SGLANG = """## SGLang's flags

In the tables below, a version after a flag means that only that SGLang version has the flag. The first table lists
refused flags. The second shows what happens to in-flight requests when their replica fails:

* **continued exactly**: the client gets the same response as without the failure. In half precision this holds only if
  the request resumes from a copy of the failed group's KV cache; see `--dtype`.
* **continued by recomputation**: the response resumes after the last delivered token. KV cache is recomputed rather
  than copied between groups, so in half precision a near-tie between tokens may be decided differently.
* **continued, marked approximate**: the response resumes after the last delivered token, and may differ by more than
  rounding. `meta_info.kevlar.approximate` says why.
* **ends with a clear error**: a request that has already delivered output fails with an error that gives the reason.
  A request that has delivered nothing yet is retried from the start.

"Tested by" names a test that ran with the flag. For an untested flag, the outcome is marked **expected**: it was
concluded from reading the code. At startup, the server logs one warning that lists the untested flags in use.

Models with sparse attention, and the speculative algorithms DFLASH and DSPARK, were tested only on CPUs, with
substitutes for their CUDA kernels. For sparse attention,
[KV cache replication](../design/kv-cache.md#kv-cache-replication) turns on only if a check at startup shows that
replicated KV gives the right output.
"""

#: The documented commands, by section heading.
COMMANDS = {
    "launch_server": Command(
        cli.split_args,
        "starts a server. It also accepts [SGLang's flags](#sglangs-flags). Times are in seconds.",
    ),
    "launch_worker_group": Command(
        join_config.split_args,
        "starts one worker group that joins a server on another host. `--run-dir`, `--cluster-key-file`, "
        "`--host-label`, `--advertise`, `--spare-gpus` and `--drain-timeout` are specific to this host. Every other "
        "flag, including SGLang's, defaults to the server's value.",
    ),
    "ctl": Command(
        ctl.main,
        "administers a running server. It exits with status 0 (done), 1 (refused or timed out), 2 (invalid command "
        "line), 3 (server unreachable), 4 (wrong key) or 5 (an audit has found corruption). It needs neither torch "
        "nor SGLang.",
    ),
    "verify": Command(
        lambda argv: verify.make_parser().parse_args(argv),
        "[compares a server with unmodified SGLang](../guides/verify.md) while one replica is killed, and while one "
        "hangs. It also takes the arguments of `serve`. With `--worker-urls` it "
        "[tests running workers](../guides/verify.md#verify-running-workers) instead.",
    ),
    "chaos": Command(
        chaos.main,
        "[injects faults into a staging server](../guides/test-failover.md#fault-injection). "
        "It exits with status 0 (all checks passed), 1 (a check failed or was inconclusive) or 2 (the scenario is "
        "invalid or cannot run here).",
    ),
    "install-engine": Command(install_engine.main, "[installs SGLang](../getting-started/install.md)."),
    "shadow_sizing": Command(
        shadow_sizing.main,
        "estimates the memory and bandwidth that KV cache replication needs. It loads no weights.",
    ),
    "cluster.serving": Command(
        serving.main,
        "is a [readiness probe](../guides/kubernetes.md) for a remote worker group: it exits with status 0 if a "
        "frontend is routing requests to that group. It reads the server's `--api-key` from `SGLANG_KEVLAR_API_KEY`.",
    ),
}
#: Matches the description of the default at the end of a help text.
_DEFAULT = re.compile(r"[.;]? *[Dd]efault:? ([^;]+?)\.?$")


class _ParserCaptured(Exception):
    """Not an error: carries the parser out of a command that was about to use it."""


class Argument(NamedTuple):
    name: str
    default: str
    meaning: str


def parser_of(command: Callable[[list[str]], object]) -> argparse.ArgumentParser:
    """The parser with which ``command`` reads its command line."""

    def stop(self: argparse.ArgumentParser, *_: object) -> None:
        raise _ParserCaptured(self)

    with mock.patch.object(argparse.ArgumentParser, "parse_args", stop):
        try:
            command([])
        except _ParserCaptured as caught:
            parser: argparse.ArgumentParser = caught.args[0]
            return parser
    raise AssertionError(f"{command} has no parser")


def arguments(parser: argparse.ArgumentParser) -> list[Argument]:
    """The arguments of a parser and its subcommands. Each appears once, and names its subcommands unless all have
    it."""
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
    """The parser and help text of each subcommand, by name."""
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
    """``above``: arguments that an earlier section describes, and that this section only names."""
    parser = parser_of(command.run)
    lines = [f"## {name}", "", f"`{parser.prog}` {command.description}", ""]
    if commands := subcommands(parser):
        shown = [
            (f"`{' '.join([name, *_positionals(of)])}`", description) for name, (of, description) in commands.items()
        ]
        lines += _table("| command | what it does |", shown)
    known = {(row.name, row.meaning) for row in above}
    own = [row for row in arguments(parser) if (row.name, row.meaning) not in known]
    lines += _table("| flag | default | meaning |", [(f"`{row.name}`", row.default, row.meaning) for row in own])
    if same := [row for row in arguments(parser) if row not in own]:
        names = ", ".join(f"`{row.name.partition(' ')[0]}`" for row in same)
        lines += [f"These flags mean the same as for `launch_server`: {names}.", ""]
    return lines


def _positionals(parser: argparse.ArgumentParser) -> list[str]:
    return [row.name for row in arguments(parser) if not row.name.startswith("-")]


def _router_rows() -> list[tuple[str, str, str]]:
    """Neighbouring flags that are handled alike share a row."""
    alike = groupby(FLAGS, lambda flag: (f"{flag.support}: {note_of(flag).remark}", flag.default_text))
    return [
        (", ".join(f"`{flag.name}`" for flag in flags), support.removesuffix(": "), default)
        for (support, default), flags in alike
    ]


def _feature_rows() -> list[tuple[str, str]]:
    alike = groupby(feature_names.REASONS, feature_names.REASONS.__getitem__)
    return [(", ".join(f"`{name}`" for name in names), reason) for reason, names in alike]


def page() -> str:
    server = arguments(parser_of(cli.split_args))
    lines = [_INTRODUCTION]
    for name, command in COMMANDS.items():
        lines += _section(name, command, server if name == "launch_worker_group" else [])
    lines += ["## --disable-features", "", *_table("| feature | why you may switch it off |", _feature_rows())]
    lines += [_ROUTER, *_table("| sglang-router flag | support | default, if different |", _router_rows())]
    return "\n".join([*lines, _SGLANG, support_matrix.markdown()]).rstrip() + "\n"


if __name__ == "__main__":
    PAGE.write_text(page())
