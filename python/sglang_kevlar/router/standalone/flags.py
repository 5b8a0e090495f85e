"""The flags of a router without SGLang: ours, and the few of SGLang's that configure an HTTP server."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, field, fields

import msgspec

from sglang_kevlar.config import cli, given_flags
from sglang_kevlar.config.address_flags import usable_key
from sglang_kevlar.config.flag_table import port
from sglang_kevlar.config.installation import INSTALL_COMMAND
from sglang_kevlar.config.plan import SINGLE_GROUP_HOLD_TIMEOUT_S, KevlarArgs

#: SGLang's flags that only describe how to parse requests, which the workers do. Each has its number of values.
_WITHOUT_EFFECT: dict[str, str | int] = {
    "--model-path": 1,
    "--model": 1,
    "--tokenizer-path": 1,
    "--served-model-name": 1,
    "--chat-template": 1,
    "--reasoning-parser": 1,
    "--tool-call-parser": 1,
    "--trust-remote-code": 0,
    "--bucket-time-to-first-token": "+",
    "--bucket-e2e-request-latency": "+",
}
_LOG_LEVELS = ("critical", "error", "warning", "info", "debug")


@dataclass(frozen=True)
class HttpArgs:
    """The fields have the names and defaults of SGLang's ``ServerArgs``."""

    host: str = "127.0.0.1"
    port: int = 30000
    api_key: str | None = field(default=None, repr=False)
    admin_api_key: str | None = field(default=None, repr=False)
    fastapi_root_path: str = ""
    ssl_keyfile: str | None = None
    ssl_certfile: str | None = None
    ssl_ca_certs: str | None = None
    ssl_keyfile_password: str | None = field(default=None, repr=False)
    log_level: str = "info"
    log_level_http: str | None = None
    enable_metrics: bool = False


@dataclass(frozen=True)
class Settings:
    kevlar: KevlarArgs
    http: HttpArgs
    #: the given flags that have no effect in relay mode
    ignored: Sequence[str] = ()


def parse(argv: Sequence[str]) -> Settings:
    """``argv``: flags of `launch_server`. Exits with 2 and a message if one is invalid or needs token mode."""
    in_file = given_flags.in_file(argv)
    kevlar, others = cli.split_args(argv, in_file)
    if "hold_timeout" in cli.left_open([*in_file, *argv]) and len(kevlar.worker_urls) == 1:
        kevlar = msgspec.structs.replace(kevlar, hold_timeout=SINGLE_GROUP_HOLD_TIMEOUT_S)
    _, others_in_file = cli.separate(in_file, cli.options(KevlarArgs.__struct_fields__))
    parsed, unknown = _parser().parse_known_args([*others_in_file, *others])
    if unknown:
        cli.refuse(
            f"{unknown[0].partition('=')[0]}: a router in relay mode has no such flag. If it is a flag of SGLang, "
            f"give it to the workers, or use token mode, which needs SGLang here: {INSTALL_COMMAND}"
        )
    given = vars(parsed)
    given["enable_metrics"] = given.get("enable_metrics", False) or bool(kevlar.prometheus_port)
    http = HttpArgs(**{each.name: given[each.name] for each in fields(HttpArgs) if each.name in given})
    if problem := _problem(kevlar, http):
        cli.refuse(problem)
    return Settings(kevlar, http, [flag for flag in _WITHOUT_EFFECT if flag in given])


def _parser() -> argparse.ArgumentParser:
    parser = cli.FlagParser("launch_router")
    parser.argument_default = argparse.SUPPRESS
    for each in fields(HttpArgs):
        if each.default is False:
            parser.add_argument(cli.option(each.name), action="store_true")
        elif each.name.startswith("log_level"):
            parser.add_argument(cli.option(each.name), type=str.lower, choices=_LOG_LEVELS)
        else:
            parser.add_argument(cli.option(each.name), type=int if each.name == "port" else str)
    for flag, values in _WITHOUT_EFFECT.items():
        if values:
            parser.add_argument(flag, dest=flag, nargs=values)
        else:
            parser.add_argument(flag, dest=flag, action="store_true")
    for flag in ("--config", "--device"):  # the first is read already, and every router is given the second
        parser.add_argument(flag)
    return parser


def _problem(kevlar: KevlarArgs, http: HttpArgs) -> str | None:
    if problem := port(http.port):
        return f"argument --port: {problem}"
    if problem := usable_key(kevlar.worker_api_key or http.api_key or None):
        return f"--api-key, which is sent to the workers, {problem}"
    if bool(http.ssl_keyfile) != bool(http.ssl_certfile):
        return "argument --ssl-certfile (--tls-cert-path): must be used together with --ssl-keyfile (--tls-key-path)"
    return None
