"""Reads SGLang's flags from a command line and its ``--config`` file without importing SGLang, which takes seconds.

Option names and types come from SGLang's source text. SGLang's own parser reads the same flags later, in
`runtime.launcher.prepare`.
"""

from __future__ import annotations

import ast
import importlib.util
import json
import re
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from sglang_kevlar.config import api_keys, cli, support_matrix
from sglang_kevlar.config.support_table import DROPPED
from sglang_kevlar.upstream.releases import UpstreamMismatchError

#: Matches an option in SGLang's source. Some options are not spelled like their ``ServerArgs`` field.
_LITERAL = re.compile(r"""["'](--[a-z][\w-]*)["']""")
#: The value types that are checked here. Other types have their own parsers in SGLang.
_TYPES = {"int": int, "float": float, "str": str}


def value(argv: Sequence[str], flag: str) -> str | None:
    """The value of the last occurrence of ``flag``, or None."""
    words = with_file(argv)
    found = None
    for word, following in zip(words, [*words[1:], None], strict=False):
        if word == flag:
            found = following
        elif word.startswith(f"{flag}="):
            found = word.partition("=")[2]
    return found


def key(argv: Sequence[str], field: str) -> str | None:
    """The key of this field of ``ServerArgs``, from its flag or else from the environment."""
    return value(argv, cli.option(field)) or api_keys.from_environment(field)


def given(argv: Sequence[str]) -> set[str]:
    """The names of all flags that are given."""
    return {word.partition("=")[0] for word in with_file(argv)}


def with_file(argv: Sequence[str]) -> list[str]:
    """The flags in the ``--config`` file, followed by ``argv``, which overrides them."""
    return [*in_file(argv), *argv]


def in_file(argv: Sequence[str]) -> list[str]:
    """The flags in the ``--config`` file, including ours. Exits with 2 and a message if the file is unusable."""
    if "--config" not in argv:
        return []
    content = read_file("".join(argv[argv.index("--config") + 1 :][:1]))
    with_value = {name for names, _ in declared_values() for name in names}
    own = cli.own_options()
    flags: list[str] = []
    for key, entry in content.items():
        flag = f"--{key}"
        if isinstance(entry, list):
            flags += [flag, *map(str, entry)] if entry else []
        elif not isinstance(entry, bool):
            flags.append(f"{flag}={json.dumps(entry) if isinstance(entry, dict) else entry}")
        elif own.get(flag):
            flags.append(f"{flag}={'on' if entry else 'off'}")  # YAML parses on and off as booleans
        elif flag in with_value:
            flags.append(f"{flag}={json.dumps(entry)}")
        elif entry:
            flags.append(flag)
    return with_canonical_names(flags)


def read_file(file: str) -> dict[str, Any]:
    """The entries of a ``--config`` file that have a value. Exits with 2 and a message if the file cannot be used."""
    import yaml

    if Path(file).suffix.lower() not in (".yaml", ".yml"):
        cli.refuse(f"argument --config: must be a .yaml or .yml file, got {file!r}")
    try:
        content = yaml.safe_load(Path(file).read_text("utf-8")) or {}
    except OSError as error:
        cli.refuse(f"--config {file}: {error.strerror}")
    except UnicodeDecodeError:
        cli.refuse(f"--config {file}: is not text in UTF-8, which SGLang requires; it may have been saved as UTF-16")
    except yaml.YAMLError as error:
        cli.refuse(f"--config {file}: is not valid YAML: {' '.join(str(error).split())}")
    if not isinstance(content, dict):
        cli.refuse(f"--config {file}: must be a mapping from flags to values, such as `tp-size: 2`")
    for key, entry in content.items():
        if entry is None and str(key).endswith(("api-key", "api_key")):  # the default would leave the server open
            cli.refuse(f"--config {file}: {key} has no value; give a key, or remove the line")
    return {key: entry for key, entry in content.items() if entry is not None}


def with_canonical_names(argv: Sequence[str]) -> list[str]:
    """``argv`` with each SGLang option under its canonical name, which is the name that our code looks for.

    SGLang's parser also accepts aliases and prefixes, such as ``--tp 2``. ``--config=FILE`` is split into two words,
    because SGLang would otherwise ignore the file.
    """
    try:
        canonical = {name: name for name in _fields()}
    except UpstreamMismatchError:  # `runtime.launcher.prepare` reports the mismatch
        return [*argv]
    canonical |= {name: names[0] for names, _ in declared_values() for name in names}
    end = argv.index("--") if "--" in argv else len(argv)

    def full(token: str) -> list[str]:
        name, equals, value = token.partition("=")
        if not re.match("--[A-Za-z]", name) or " " in name or name in ours():
            return [token]
        found = [name] if name in canonical else [option for option in with_negations() if option.startswith(name)]
        if len(found) != 1:
            return [token]
        name = canonical.get(found[0], found[0])
        return [name, value] if equals and name == "--config" else [name + equals + value]

    return [*(word for token in argv[:end] for word in full(token)), *argv[end:]]


@cache
def ours() -> frozenset[str]:
    return frozenset({"--stock", *cli.own_options()})


@cache
def options() -> frozenset[str]:
    """All options of SGLang's parser, plus a few false positives."""
    found = _fields() | {support_matrix.option(row.field) for row in DROPPED}
    for text in _source("server_args.py", "arg_groups/**/*.py"):
        found |= {*_LITERAL.findall(text)}
    return frozenset(found)


def with_negations() -> set[str]:
    return {*options(), *(f"--no-{option[2:]}" for option in options())}


def _fields() -> set[str]:
    return {support_matrix.option(field) for field in support_matrix.known_fields()}


def _source(*files: str) -> Iterator[str]:
    spec = importlib.util.find_spec("sglang")
    for place in (spec and spec.submodule_search_locations) or ():
        for pattern in files:
            yield from (file.read_text(encoding="utf-8") for file in Path(place, "srt").glob(pattern))


@cache
def declared_values() -> list[tuple[list[str], dict[str, Any]]]:
    """The options that take one value: their names, and the value's ``type`` and ``choices`` for argparse.

    SGLang's source has ``tp_size: A[int, Arg(help="...", aliases=["--tensor-parallel-size"])] = 1``, for example.
    """
    found = []
    for text in _source("arg_groups/fields/*.py"):
        fields = [field for each in ast.parse(text).body if isinstance(each, ast.ClassDef) for field in each.body]
        for field in fields:
            match field:
                case ast.AnnAssign(ast.Name(name), ast.Subscript(ast.Name("A"), ast.Tuple([kind, metadata, *_]))):
                    keywords = {each.arg: each.value for each in getattr(metadata, "keywords", ())}
                    type_ = _TYPES.get(ast.unparse(kind).removeprefix("Optional[").removesuffix("]"))
                    if type_ is None or keywords.keys() & {"action", "nargs", "no_cli", "type_parser"}:
                        continue
                    option = _literal(keywords.get("cli_name")) or cli.option(name)
                    choices = _literal(keywords.get("choices"))
                    names = [option, *(_literal(keywords.get("aliases")) or ())]
                    found.append((names, {"type": type_, "choices": choices}))
    return found


def _literal(value: ast.expr | None) -> Any:
    """The value of a literal expression. None if the expression is absent or not a literal."""
    try:
        return None if value is None else ast.literal_eval(value)
    except ValueError:
        return None
