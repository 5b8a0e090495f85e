"""`RouterArgs`, with which programs configure a router, and the parser for sglang-router's flags."""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Self

from sglang_kevlar.config.cli import FlagParser
from sglang_kevlar.router.flags import FLAGS, RouterFlag

#: Flags that never get the prefix: the calling program may share them with the server that it also starts.
_UNPREFIXED = ("--host", "--port", "--worker-urls")


class _Methods:
    """The methods of sglang-router's `RouterArgs` that training frameworks call."""

    @staticmethod
    def add_cli_args(
        parser: argparse.ArgumentParser, use_router_prefix: bool = False, exclude_host_port: bool = False
    ) -> None:
        """Add the flags to another program's parser. With ``use_router_prefix``, most start with ``--router-``."""
        skipped = ("--host", "--port") if exclude_host_port else ()
        add_flags(parser, [flag for flag in FLAGS if flag.name not in skipped], use_router_prefix)

    @classmethod
    def from_cli_args(cls, args: argparse.Namespace, use_router_prefix: bool = False) -> Self:
        """Raises ValueError for a malformed value."""
        return cls(**fields_of(vars(args), use_router_prefix))


def _default(flag: RouterFlag) -> Any:
    value = flag.default
    return dataclasses.field(default_factory=value.copy) if isinstance(value, list | dict) else value


RouterArgs: Any = dataclasses.make_dataclass(
    "RouterArgs",
    [(flag.field, Any, _default(flag)) for flag in FLAGS],
    bases=(_Methods,),
)
RouterArgs.__module__ = __name__  # so that another process can unpickle it
RouterArgs.__doc__ = """The fields of sglang-router's `RouterArgs`. `router.flags` remark how each is handled."""


def add_flags(
    parser: argparse.ArgumentParser, flags: Iterable[RouterFlag], prefixed: bool = False, defaults: bool = True
) -> None:
    """With ``defaults=False``, the parsed namespace contains only the flags that were given."""
    for flag in flags:
        name = f"--router-{flag.name[2:]}" if prefixed and flag.name not in _UNPREFIXED else flag.name
        settings: dict[str, Any] = {"help": flag.remark or flag.becomes.replace("{}", "...") or None}
        if flag.default is False:
            settings["action"] = "store_true"
        else:
            settings |= {"type": flag.kind, "nargs": flag.nargs}
            if flag.name in ("--prefill", "--decode"):
                settings["action"] = "append"
        parser.add_argument(name, default=flag.default if defaults else argparse.SUPPRESS, **settings)


def parsed(argv: Sequence[str]) -> dict[str, Any]:
    """The fields of `RouterArgs` that this command line sets. Exits with 2 and a message if it is invalid."""
    parser = FlagParser("launch_router")
    parser.allow_abbrev = True
    add_flags(parser, FLAGS, defaults=False)
    values = vars(parser.parse_args(argv))
    try:
        return fields_of(values)
    except ValueError as error:
        parser.error(str(error))


def fields_of(values: Mapping[str, Any], prefixed: bool = False) -> dict[str, Any]:
    """Convert a parsed namespace to fields of `RouterArgs`. Raises ValueError."""
    found = {}
    for flag in FLAGS:
        name = flag.name[2:].replace("-", "_")
        names = (f"router_{name}", name) if prefixed else (name,)
        if (given := next((each for each in names if each in values), None)) is not None:
            found[flag.field] = _VALUE_PARSERS.get(flag.name, lambda same: same)(values[given])
    return found


def _labels(texts: Sequence[str] | Mapping[str, str] | None) -> dict[str, str]:
    """Parse ``a=1 b=2``, given as separate words or, as in some manifests, as one string."""
    if not texts:
        return {}
    if isinstance(texts, Mapping):
        return dict(texts)
    words = texts[0].split(" ") if len(texts) == 1 else texts
    return {key: value for key, equals, value in (word.partition("=") for word in words) if equals}


def _prefill(servers: Sequence[Sequence[str]] | None) -> list[tuple[str, int | None]]:
    found = []
    for url, *ports in servers or ():
        port = ports[0] if ports else "none"
        if port.lower() != "none" and not port.isdecimal():
            raise ValueError(f"argument --prefill: the bootstrap port must be a number or none, got {port!r}")
        found.append((url, None if port.lower() == "none" else int(port)))
    return found


def _decode(servers: Sequence[Sequence[str]] | None) -> list[str]:
    return [url for (url,) in servers or ()]


def _keys(texts: Sequence[str] | None) -> list[tuple[str, str, str, str]]:
    """``id:name:role:key``, returned as id, name, key and role."""
    found = []
    for text in texts or ():
        number, *others = text.split(":", 3)
        if len(others) != 3 or others[1].lower() not in ("admin", "user"):
            raise ValueError("argument --control-plane-api-keys: must be ID:NAME:ROLE:KEY with the role admin or user")
        found.append((number, others[0], others[2], others[1].lower()))
    return found


#: Parsers for the flags whose values have their own syntax.
_VALUE_PARSERS: dict[str, Callable[[Any], Any]] = {
    "--selector": _labels,
    "--prefill-selector": _labels,
    "--decode-selector": _labels,
    "--jwt-role-mapping": _labels,
    "--prefill": _prefill,
    "--decode": _decode,
    "--control-plane-api-keys": _keys,
}
