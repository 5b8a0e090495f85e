"""Reports common mistakes in SGLang's flags before SGLang is imported, which takes many seconds.

Anything uncertain is left to SGLang's own parser, which runs later in `runtime.launcher.prepare`. This module also
shortens that parser's errors, and makes it accept flags that SGLang has removed.
"""

from __future__ import annotations

import argparse
import difflib
import os
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import entry_points
from typing import Any, NoReturn

from sglang_kevlar.config import cli, deleted_settings, support_matrix
from sglang_kevlar.config.flag_values import at_least, port
from sglang_kevlar.config.given_flags import declared_values, options, ours, read_file, with_file, with_negations
from sglang_kevlar.config.support_table import DROPPED, Dropped
from sglang_kevlar.upstream.adapter import removed_options
from sglang_kevlar.upstream.releases import UpstreamMismatchError

#: Flags whose value is a local directory or a name on a model hub.
_MODEL_OPTIONS = ("--model-path", "--model", "--tokenizer-path", "--speculative-draft-model-path")
_PLUGIN_GROUPS = ("sglang.srt.plugins", "sglang.srt.platforms")
#: Validators for numbers that SGLang would check late or never.
_CHECKS = {"tp_size": at_least(1), "pp_size": at_least(1), "dp_size": at_least(1), "port": port}


def exit_on_mistake(argv: Sequence[str], needs_model: bool = True) -> None:
    """Exit with status 2 and a message if ``argv``, the flags for SGLang, is certainly invalid."""
    if misplaced := sorted(ours().intersection(word.partition("=")[0] for word in argv)):
        cli.refuse(f"{misplaced[0]}: this flag is for the server, not for a worker group")
    _, argv = cli.separate(with_file(argv), cli.own_options())
    if problem := _problem(argv, needs_model):
        cli.refuse(problem)
    parser = cli.FlagParser(cli.PROG)
    for names, value in declared_values():
        parser.add_argument(*names, **value)
    values = vars(parser.parse_known_args(argv)[0])
    for field, check in _CHECKS.items():
        if (given := values.get(field)) is not None and (problem := check(given)):
            cli.refuse(f"argument {cli.option(field)}: {problem}")


@contextmanager
def short_errors() -> Iterator[None]:
    """Make parser errors one line. SGLang's parser would first print 300 lines of usage under its own command name."""

    def error(_: argparse.ArgumentParser, message: str) -> NoReturn:
        unknown = re.search(r"^unrecognized arguments: (--[\w-]+)", message)
        cli.refuse(message + (_suggestion(unknown[1]) if unknown else ""))

    original = argparse.ArgumentParser.error
    argparse.ArgumentParser.error = error  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        argparse.ArgumentParser.error = original  # type: ignore[method-assign]


def _problem(argv: Sequence[str], needs_model: bool) -> str | None:
    argv = argv[: argv.index("--")] if "--" in argv else argv
    names = [token.partition("=")[0] for token in argv if re.match("--?[A-Za-z]", token)]
    names = [name for name in names if " " not in name]  # argparse takes such a token for a value
    if unknown := _unknown(names):
        return "\n  ".join(f"unknown flag {name}{_suggestion(name)}" for name in unknown)
    if needs_model and not any("--model-path".startswith(name) for name in names):
        return "no model specified: pass --model-path with a local directory or a Hugging Face model ID"
    for index, token in enumerate(argv):
        name, equals, value = token.partition("=")
        value = value if equals else "".join(argv[index + 1 : index + 2])
        if name in _MODEL_OPTIONS and (problem := missing(value)):
            return f"{name} {problem}"
    return None


def missing(model: str) -> str | None:
    """An error message if ``model`` can only be a local path and does not exist, otherwise None."""
    if not _is_path(model) or os.path.exists(model):
        return None
    return f"{model}: no such directory" + ("; shells do not expand ~ after =" if model[0] == "~" else "")


def _is_path(model: str) -> bool:
    if model.startswith(("/", "./", "../", "~")):
        return True
    # A model name on a hub has one slash, optionally followed by the name of a GGUF file.
    return (model.count("/") > 1 or model.endswith("/")) and "://" not in model and not model.endswith(".gguf")


def _suggestion(name: str) -> str:
    """A suffix for an error message that suggests the flags most similar to ``name``."""
    wanted = "--" + name.lstrip("-").replace("_", "-").lower()
    known = sorted({*ours(), *options()} - deleted_settings.OPTIONS.keys(), key=len)
    similar = [option for option in known if option.startswith(wanted)][:1]
    similar = similar or difflib.get_close_matches(wanted, known, n=3, cutoff=0.7)
    return f"; did you mean {' or '.join(similar)}?" if similar else "; --help-all lists all flags"


def is_full_flag_name(name: str) -> bool:
    """Whether ``name`` is the full name of one of our flags or SGLang's, rather than an abbreviation."""
    try:
        return name in ours() or name in options()
    except UpstreamMismatchError:  # `runtime.launcher.prepare` reports the mismatch
        return False


def _unknown(names: Collection[str]) -> list[str]:
    """The ``names`` that SGLang's parser would reject. It also accepts prefixes of its options."""
    try:
        known = {"-h", "--help", *with_negations()}
    except UpstreamMismatchError:  # `runtime.launcher.prepare` reports the mismatch
        return []
    unknown = [name for name in names if not any(option.startswith(name) for option in known)]
    plugins = [entry.value for group in _PLUGIN_GROUPS for entry in entry_points(group=group)] if unknown else []
    # Third-party plugins may add options.
    return unknown if all(plugin.startswith(("sglang_kevlar", "sglang_cpu")) for plugin in plugins) else []


@contextmanager
def accepting_extra_flags(dropped: Sequence[Dropped] = DROPPED) -> Iterator[list[str]]:
    """Within this context, SGLang's parser also accepts the flags that SGLang has removed, and ours.

    Ours can appear in the --config file, from which they have already been read. The yielded list receives a message
    for each removed flag that was given.
    """
    from sglang.srt.server_args import ServerArgs
    from sglang.srt.utils.server_args_config_parser import ConfigArgumentMerger

    add_cli_args, parse_file = ServerArgs.add_cli_args, ConfigArgumentMerger._parse_yaml_config
    notes: list[str] = []

    def add_all(parser: argparse.ArgumentParser) -> None:
        add_cli_args(parser)
        for name, values in cli.own_options().items():
            arity: Any = {"nargs": "+"} if values else {"action": "store_true"}
            parser.add_argument(name, default=argparse.SUPPRESS, help=argparse.SUPPRESS, **arity)
        for row in dropped:
            _add_ignored_flag(parser, row, notes)

    ServerArgs.add_cli_args = staticmethod(add_all)
    # SGLang would read the file in the locale's encoding, and turn an entry without a value into the text "None".
    ConfigArgumentMerger._parse_yaml_config = lambda _, file: _entries_for_sglang(file)
    try:
        yield notes
    finally:
        ServerArgs.add_cli_args = staticmethod(add_cli_args)
        ConfigArgumentMerger._parse_yaml_config = parse_file


def _entries_for_sglang(file: str) -> dict[str, Any]:
    """The entries of a --config file, without removed switches that are off. SGLang would refuse those too."""
    removed = {*removed_options.removed_switches(), *removed_options.GONE}
    return {key: entry for key, entry in read_file(file).items() if entry is not False or f"--{key}" not in removed}


def _add_ignored_flag(parser: argparse.ArgumentParser, row: Dropped, notes: list[str]) -> None:
    # SGLang's YAML reader recognizes flags without a value by this base class.
    base: Any = argparse._StoreAction if row.takes_value else argparse._StoreTrueAction

    class Note(base):
        def __call__(self, *_: object) -> None:
            notes.append(f"{support_matrix.option(row.field)} is ignored: {row.reason}")

    parser.add_argument(
        support_matrix.option(row.field), action=Note, default=argparse.SUPPRESS, help=argparse.SUPPRESS
    )
