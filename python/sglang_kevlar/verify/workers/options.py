"""The command line. Flags that this command does not know go to its router."""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from dataclasses import dataclass

from sglang_kevlar.config import cli, flag_values, given_flags
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.router.arguments import parsed
from sglang_kevlar.router.launch import ALWAYS, split
from sglang_kevlar.router.translation import translate
from sglang_kevlar.verify.workers.cases import DEFAULT_PROMPT

PROG = "sglang-kevlar verify"
DEFAULT_TIMEOUT_S = 300.0
#: These would reach workers past the proxies, hide the router from our client, or collide with a production router.
_REFUSED_FLAGS = ("--service-discovery", "--ssl-certfile", "--admin-port", "--prometheus-port", "--run-dir")


@dataclass(frozen=True, repr=False)
class Options:
    prompt: str
    timeout_s: float
    #: as they were given, without --worker-urls
    router_flags: Sequence[str]
    #: as the router reads them, with the workers' real URLs
    router_args: KevlarArgs
    #: the key of the temporary router
    api_key: str | None


def parse(argv: Sequence[str]) -> Options:
    """Exits with 2 and a message if a flag is invalid."""
    parser = _parser()
    own, router_flags = parser.parse_known_args(argv)
    if not 0 < own.timeout < math.inf:
        parser.error("argument --timeout: must be a positive number of seconds")
    theirs, others = split(router_flags)
    translation = translate(parsed(theirs))
    if "--worker-urls" in translation.argv:
        parser.error("name all workers with --worker-urls; --prefill and --decode workers cannot be tested")
    flags = [*ALWAYS, *translation.argv, *others, "--worker-urls", *own.worker_urls]
    for flag in given_flags.given(flags).intersection(_REFUSED_FLAGS):
        parser.error(f"{flag} does not apply to the temporary router of this command; leave it out")
    args, _ = cli.split_args(flags, given_flags.in_file(flags))
    # A router without a key would let other users of the host reach the workers with theirs.
    api_key = given_flags.key(flags, "api_key") or args.worker_api_key
    return Options(own.prompt, own.timeout, router_flags, args, api_key)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=PROG,
        allow_abbrev=False,
        description="Test which streams of running SGLang servers the router resumes. Starts a temporary router, and "
        "cuts only that router's connections.",
        epilog="Other flags, such as --api-key or --router-mode, go to the router. Exit status: 0 passed, 1 failed, "
        "2 nothing could be tested.",
    )
    add = parser.add_argument
    add("--worker-urls", nargs="+", required=True, type=flag_values.url, metavar="URL", help="The SGLang servers.")
    add("--prompt", default=DEFAULT_PROMPT, metavar="TEXT", help="The task for the model. Default: %(default)s")
    limit = "Timeout for the router's start, and for each request. Default: %(default)g."
    add("--timeout", type=float, default=DEFAULT_TIMEOUT_S, metavar="SECONDS", help=limit)
    return parser
