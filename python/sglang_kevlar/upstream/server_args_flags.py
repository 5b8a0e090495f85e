"""Turns SGLang's ``ServerArgs`` back into command-line flags, for programs that start our server from Python.

The launcher gets its settings as flags.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator, Mapping
from pathlib import PurePath
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from sglang_kevlar.upstream.adapter import removed_options

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs


class NoSuchFlagsError(ValueError):
    """The arguments have values that no flags can express. The message names them."""


class _Parser(argparse.ArgumentParser):
    """Raises an exception where argparse would print 300 lines of usage and exit."""

    def error(self, message: str) -> NoReturn:
        raise NoSuchFlagsError(message)


def flags_of(server_args: ServerArgs) -> list[str]:
    """Return flags that SGLang parses into equal arguments. Raises NoSuchFlagsError."""
    from sglang.srt.plugins import load_plugins

    load_plugins()  # some flags accept values that plugins define
    kind = type(server_args)
    parser = _Parser(add_help=False)
    kind.add_cli_args(parser)
    flags = [flag for action in parser._actions for flag in _flags(action, server_args)]
    flags = removed_options.translate(given := flags, {}).argv
    parsed = kind.from_cli_args(parser.parse_args(flags))
    translated = {
        action.dest for action in parser._actions for flag in {*given} ^ {*flags} if _belongs_to(flag, action)
    }
    different = [
        field.name
        for field in msgspec.structs.fields(kind)
        # Fields that begin with an underscore only record how the arguments were built.
        if not field.name.startswith("_")
        and field.name not in translated
        and _comparable(field.name, getattr(parsed, field.name))
        != _comparable(field.name, getattr(server_args, field.name))
    ]
    if different:
        shown = ", ".join(f"{name}={getattr(server_args, name)!r}" for name in different)
        raise NoSuchFlagsError(f"SGLang has no flags for {shown}")
    return flags


def flags_for(kind: type[ServerArgs], values: Mapping[str, Any]) -> tuple[list[str], dict[str, Any]]:
    """Return the flags that set fields of ``kind`` to these values, and the values that this SGLang rejects."""
    parser = _Parser(add_help=False)
    kind.add_cli_args(parser)
    given = [action for action in parser._actions if action.dest in values]
    unknown = {
        action.dest: values[action.dest]
        for action in given
        if action.choices is not None and not _are_among(values[action.dest], action.choices)
    }
    known = SimpleNamespace(**{name: value for name, value in values.items() if name not in unknown})
    return [flag for action in given for flag in _flags(action, known)], unknown


def flags_of_keywords(arguments: Mapping[str, Any]) -> tuple[list[str], dict[str, Any]]:
    """The flags for these arguments of SGLang's ``Engine``, and the arguments for which it has none."""
    from sglang.srt.server_args import ServerArgs

    arguments = removed_options.current_keywords(arguments)
    flags, unknown = flags_for(ServerArgs, arguments)
    parser = _Parser(add_help=False)
    ServerArgs.add_cli_args(parser)
    unknown |= {name: arguments[name] for name in arguments.keys() - {action.dest for action in parser._actions}}
    return flags, unknown


def _are_among(value: Any, choices: Any) -> bool:
    """Whether the value, or each of a flag's several values, is one of the ``choices``."""
    several = value if isinstance(value, list | tuple | set) else [value]
    return value is None or all(each in choices for each in several)


def _belongs_to(flag: str, action: argparse.Action) -> bool:
    return flag.partition("=")[0] in action.option_strings


def _flags(action: argparse.Action, server_args: ServerArgs | SimpleNamespace) -> Iterator[str]:
    if not hasattr(server_args, action.dest):  # a flag without a field, such as --config
        return
    value = getattr(server_args, action.dest)
    if isinstance(action, argparse._StoreFalseAction):  # the negation of another flag, which has the same field
        if value is False:
            yield action.option_strings[0]
        return
    is_old_name = action.default is argparse.SUPPRESS  # a deprecated alias of another flag
    if value is None or value == action.default or is_old_name:
        return
    option = next(option for option in action.option_strings if option.startswith("--"))
    if isinstance(action, argparse.BooleanOptionalAction):
        yield option if value else f"--no-{option.removeprefix('--')}"
    elif action.nargs == 0 or (action.nargs == "?" and isinstance(value, bool)):
        if value:
            yield option
    elif action.nargs in ("+", "*"):
        yield option
        yield from map(_text, _comparable(action.dest, value))
    else:
        # With "=", a value may begin with a dash.
        yield f"{option}={_text(value)}"


def _text(value: Any) -> str:
    return str(value) if isinstance(value, str | int | float | PurePath) else json.dumps(value)


def _comparable(field: str, value: Any) -> Any:
    """Normalize a value to the form that parsing flags yields. Adapters may be a dict, but flags yield a list."""
    if field == "lora_paths" and isinstance(value, dict):
        return [{"lora_name": name, "lora_path": path} for name, path in value.items()]
    return list(value) if isinstance(value, tuple) else value
