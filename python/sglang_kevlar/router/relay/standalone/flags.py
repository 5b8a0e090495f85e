"""The flags of a router without SGLang: ours, and the few of SGLang's that configure an HTTP server."""

from __future__ import annotations

import argparse
import difflib
import os
from collections.abc import Sequence
from dataclasses import dataclass, field, fields

import msgspec

from sglang_kevlar.config import api_keys, cli, flag_table, given_flags
from sglang_kevlar.config.address_flags import usable_key
from sglang_kevlar.config.flag_values import port
from sglang_kevlar.config.installation import INSTALL_COMMAND
from sglang_kevlar.config.plan import SINGLE_GROUP_HOLD_TIMEOUT_S, KevlarArgs
from sglang_kevlar.http_common.http_protocol import IDLE_TIMEOUT_S, IDLE_TIMEOUT_VARIABLE
from sglang_kevlar.router.flags import FLAGS

#: SGLang's flags for parsing, timing and tracing requests, which the workers do. Each has its number of values.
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
    "--enable-trace": 0,
    "--otlp-traces-endpoint": 1,
    "--enable-ssl-refresh": 0,  # a router always reloads its certificate
}
#: Our other flags concern worker groups or token mode.
EFFECTIVE_FLAGS = frozenset(cli.option(name) for name, flag in flag_table.FLAGS.items() if flag.relay_mode)
#: A shorter word is more likely one of SGLang's flags, such as --tp, than the beginning of one of ours.
_MIN_PREFIX_CHARS = 6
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
    #: how long a client's idle connection stays open
    keep_alive_timeout_s: int = IDLE_TIMEOUT_S

    @property
    def ignored_note(self) -> str:
        return f"These flags have no effect in relay mode: {', '.join(self.ignored)}"


def parse(argv: Sequence[str]) -> Settings:
    """``argv``: flags of `launch_server`. Exits with 2 and a message if one is invalid or needs token mode."""
    in_file = given_flags.in_file(argv)
    kevlar, others = cli.split_args(argv, in_file)
    if "hold_timeout" in cli.left_open([*in_file, *argv]) and len(kevlar.worker_urls) == 1:
        kevlar = msgspec.structs.replace(kevlar, hold_timeout=SINGLE_GROUP_HOLD_TIMEOUT_S)
    _, others_in_file = cli.separate(in_file, cli.own_options())
    parsed, unknown = _parser().parse_known_args([*others_in_file, *others])
    if unknown:
        cli.refuse(_unknown(unknown[0]))
    given = vars(parsed)
    given["enable_metrics"] = given.get("enable_metrics", False) or bool(kevlar.prometheus_port)
    given |= {key: given.get(key) or api_keys.from_environment(key) for key in api_keys.SERVER_KEYS}
    http = HttpArgs(**{each.name: given[each.name] for each in fields(HttpArgs) if each.name in given})
    if problem := _problem(kevlar, http):
        cli.refuse(problem)
    own_given = given_flags.given(argv).intersection(cli.options(KevlarArgs.__struct_fields__))
    ignored = (own_given - EFFECTIVE_FLAGS) | (given.keys() & _WITHOUT_EFFECT)
    return Settings(kevlar, http, sorted(ignored), _keep_alive_timeout_s())


def _keep_alive_timeout_s() -> int:
    given = os.environ.get(IDLE_TIMEOUT_VARIABLE, "").strip() or str(IDLE_TIMEOUT_S)
    if not given.isdecimal():
        cli.refuse(f"{IDLE_TIMEOUT_VARIABLE} must be a whole number of seconds, got {given!r}")
    return int(given)


def _unknown(word: str) -> str:
    """The error message for a word of the command line that no parser takes."""
    if not word.startswith("-"):
        return "an argument belongs to no flag; the workers' URLs follow --worker-urls"  # it could be a key
    name = word.partition("=")[0]
    if name in (of_router := {flag.name for flag in FLAGS}):
        return f"--config: {name} of sglang-router can be given only on the command line"
    known = sorted({*EFFECTIVE_FLAGS, *of_router, *(cli.option(each.name) for each in fields(HttpArgs))}, key=len)
    wanted = "--" + name.lstrip("-").replace("_", "-").lower()
    similar = [flag for flag in known if flag.startswith(wanted) and len(wanted) > _MIN_PREFIX_CHARS][:1]
    if similar := similar or difflib.get_close_matches(wanted, known, n=2, cutoff=0.85):
        return f"unknown flag {name}; did you mean {' or '.join(similar)}?"
    return (
        f"unknown flag {name}. A router in relay mode does not take SGLang's flags: give those to the workers, or use "
        f"token mode, which needs SGLang here ({INSTALL_COMMAND})"
    )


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
    files = {"--ssl-certfile (--tls-cert-path)": http.ssl_certfile, "--ssl-keyfile (--tls-key-path)": http.ssl_keyfile}
    for flag, path in files.items():
        if path and not os.access(path, os.R_OK):
            return f"argument {flag}: cannot read {path!r}"
    if kevlar.admin_port and kevlar.admin_port == kevlar.prometheus_port:
        return "argument --prometheus-port: must differ from --admin-port, which serves /metrics too"
    return None
