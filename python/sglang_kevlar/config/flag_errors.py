"""Finds frequent mistakes in SGLang's flags without SGLang, whose import takes many seconds.

SGLang's own parser finds the others later, in `runtime.launcher.prepare`. It also decides wherever this module is not
sure. For that parser there are shorter errors here, and flags of an older SGLang that it does not know any more.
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

from sglang_kevlar.config import cli, support_matrix
from sglang_kevlar.config.flag_table import at_least, port
from sglang_kevlar.config.given_flags import declared_values, options, ours, read_file, with_file, with_negations
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.config.support_table import DROPPED, Dropped
from sglang_kevlar.upstream.releases import UpstreamMismatchError

#: flags whose value is a folder, or a name on a model hub
_MODELS = ("--model-path", "--model", "--tokenizer-path", "--speculative-draft-model-path")
_PLUGINS = ("sglang.srt.plugins", "sglang.srt.platforms")
#: what is wrong with a number, which SGLang would notice late or never
_CHECKS = {"tp_size": at_least(1), "pp_size": at_least(1), "dp_size": at_least(1), "port": port}


def exit_on_mistake(argv: Sequence[str], needs_model: bool = True) -> None:
    """End this process with 2 and a message if ``argv``, the flags for SGLang, cannot be right."""
    if misplaced := sorted(ours().intersection(word.partition("=")[0] for word in argv)):
        cli.refuse(f"{misplaced[0]}: only a server takes it, and not its worker group")
    _, argv = cli.separate(with_file(argv), cli.options(KevlarArgs.__struct_fields__))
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
    """SGLang's parser would print 300 lines of usage before what is wrong, and the name of its own command."""

    def error(_: argparse.ArgumentParser, message: str) -> NoReturn:
        unknown = re.search(r"^unrecognized arguments: (--[\w-]+)", message)
        cli.refuse(message + (meant(unknown[1]) if unknown else ""))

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
        return "\n  ".join(f"unknown flag {name}{meant(name)}" for name in unknown)
    if needs_model and not any("--model-path".startswith(name) for name in names):
        return "no model is named: --model-path MODEL, a folder or a name on the Hugging Face hub"
    for place, token in enumerate(argv):
        name, equals, value = token.partition("=")
        value = value if equals else "".join(argv[place + 1 : place + 2])
        if name in _MODELS and (problem := missing(value)):
            return f"{name} {problem}"
    return None


def missing(model: str) -> str | None:
    """What to say if ``model`` can only be the path of a folder, and there is none; else None."""
    if not _is_path(model) or os.path.exists(model):
        return None
    return f"{model}: there is no such folder" + ("; shells do not replace ~ behind =" if model[0] == "~" else "")


def _is_path(model: str) -> bool:
    if model.startswith(("/", "./", "../", "~")):
        return True
    # The name of a model on a hub has one slash. Behind that can be the name of a file for llama.cpp.
    return (model.count("/") > 1 or model.endswith("/")) and "://" not in model and not model.endswith(".gguf")


def meant(name: str) -> str:
    """The flags that are spelled most like ``name``, as the end of a message."""
    wanted = "--" + name.lstrip("-").replace("_", "-").lower()
    known = sorted({*ours(), *options()}, key=len)
    near = [option for option in known if option.startswith(wanted)][:1]
    near = near or difflib.get_close_matches(wanted, known, n=3, cutoff=0.7)
    return f"; did you mean {' or '.join(near)}?" if near else "; --help lists all flags"


def is_whole(name: str) -> bool:
    """Whether a flag of our server or of SGLang's has exactly this name."""
    try:
        return name in ours() or name in options()
    except UpstreamMismatchError:  # the preparation says more of that
        return False


def _unknown(names: Collection[str]) -> list[str]:
    """Those of ``names`` that SGLang's parser would not take. It also takes the beginnings of its options."""
    try:
        known = {"-h", "--help", *with_negations()}
    except UpstreamMismatchError:  # the preparation says more of that
        return []
    unknown = [name for name in names if not any(option.startswith(name) for option in known)]
    plugins = [entry.value for group in _PLUGINS for entry in entry_points(group=group)] if unknown else []
    # Those of others may add options.
    return unknown if all(plugin.startswith(("sglang_kevlar", "sglang_cpu")) for plugin in plugins) else []


@contextmanager
def more_accepted(dropped: Sequence[Dropped] = DROPPED) -> Iterator[list[str]]:
    """While this context lasts, SGLang's parser accepts flags that it had once, and ours, which we have read already
    from the file of --config.

    The list that it yields gets a message for each of the former that was given.
    """
    from sglang.srt.server_args import ServerArgs
    from sglang.srt.utils.server_args_config_parser import ConfigArgumentMerger

    add_cli_args, parse_file = ServerArgs.add_cli_args, ConfigArgumentMerger._parse_yaml_config
    notes: list[str] = []

    def add_all(parser: argparse.ArgumentParser) -> None:
        add_cli_args(parser)
        for name, values in cli.options(KevlarArgs.__struct_fields__).items():
            how: Any = {"nargs": "+"} if values else {"action": "store_true"}
            parser.add_argument(name, default=argparse.SUPPRESS, help=argparse.SUPPRESS, **how)
        for row in dropped:
            if row.field not in support_matrix.known_fields():
                _add(parser, row, notes)

    ServerArgs.add_cli_args = staticmethod(add_all)
    # SGLang reads the file in the locale's encoding, and takes an entry without a value for the text "None".
    ConfigArgumentMerger._parse_yaml_config = lambda _, file: read_file(file)
    try:
        yield notes
    finally:
        ServerArgs.add_cli_args = staticmethod(add_cli_args)
        ConfigArgumentMerger._parse_yaml_config = parse_file


def _add(parser: argparse.ArgumentParser, row: Dropped, notes: list[str]) -> None:
    # Upstream's reader of YAML files recognises flags without a value by this base class.
    base: Any = argparse._StoreAction if row.takes_value else argparse._StoreTrueAction

    class Note(base):
        def __call__(self, *_: object) -> None:
            notes.append(f"{support_matrix.option(row.field)} does nothing: {row.reason}")

    parser.add_argument(
        support_matrix.option(row.field), action=Note, default=argparse.SUPPRESS, help=argparse.SUPPRESS
    )
