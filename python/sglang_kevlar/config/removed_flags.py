"""Translates a command written for an earlier SGLang release, so that it starts on the installed one."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from sglang_kevlar.config import cli, drop_in, given_flags
from sglang_kevlar.config.plan import EXIT_CONFIG
from sglang_kevlar.upstream.adapter import removed_options
from sglang_kevlar.upstream.releases import UpstreamMismatchError, release


def translated(argv: Sequence[str]) -> list[str]:
    """``argv`` for the installed SGLang. Also translates removed environment variables, in ``os.environ``.

    Prints one warning that lists all changes. Exits if an option has no successor or the release is not supported.
    """
    try:
        # SGLang reads the file of --config itself, so a file with a removed option has to move to the command line.
        result = removed_options.translate([*given_flags.in_file(argv), *_without_file(argv)], os.environ)
    except removed_options.CannotTranslateError as error:
        cli.refuse(str(error))
    except UpstreamMismatchError as mismatch:
        drop_in.report_refusal(str(mismatch))
        raise SystemExit(EXIT_CONFIG) from None
    if not result.changes:
        return list(argv)
    changes = "; ".join(result.changes)
    print(
        f"sglang-kevlar: warning: translated options that SGLang {release()} lacks: {changes}",
        file=sys.stderr,
    )
    for name, value in result.variables.items():
        if value is None:
            del os.environ[name]
        else:
            os.environ[name] = value
    return result.argv


def _without_file(argv: Sequence[str]) -> list[str]:
    at = argv.index("--config") if "--config" in argv else len(argv)
    return [*argv[:at], *argv[at + 2 :]]
