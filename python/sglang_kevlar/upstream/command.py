"""Lets SGLang's own commands start SGLang-Kevlar: with ``--model-type kevlar``, and in our container images.

In the images, ``python3 -m sglang.launch_server ...`` and ``sglang serve ...`` start SGLang's server by default. With
``SGLANG_KEVLAR_REPLACE=1`` they start SGLang-Kevlar instead, for users who can set a container's environment but not
its command. The variable also makes ``python3 -m sglang_router.launch_router ...`` start our router, whether or not
sglang-router is installed. A ``.pth`` file in the image calls `replace` at every interpreter startup, before seconds
are wasted on importing SGLang.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import PurePath
from typing import Any

REPLACE = "SGLANG_KEVLAR_REPLACE"
#: Duplicates `config.plan.EXIT_CONFIG` to avoid an import: every Python process in the image loads this module.
_EXIT_CONFIG = 78
#: Our module for each module that ``python -m`` may be given.
_REPLACEMENTS = {
    "sglang.launch_server": "sglang_kevlar.launch_server",
    "sglang_router.launch_router": "sglang_kevlar.launch_router",
}


def flags(argv: Sequence[str], original: Sequence[str]) -> list[str] | None:
    """Return the server's flags if this interpreter was started to run SGLang's server or router, else None.

    ``argv`` and ``original`` are ``sys.argv`` and ``sys.orig_argv`` while the interpreter starts.
    """
    if argv[:1] == ["-m"]:
        return list(argv[1:]) if _module(argv, original) in _REPLACEMENTS else None
    if len(argv) < 2 or PurePath(argv[0]).name != "sglang" or argv[1] != "serve":
        return None
    if len(argv) > 2 and not argv[2].startswith("-"):
        return ["--model-path", *argv[2:]]
    return list(argv[2:])


def _module(argv: Sequence[str], original: Sequence[str]) -> str:
    """The module of ``python -m``. Interpreter options precede its name, so index from the end."""
    return original[-len(argv)].removeprefix("-m")


def serve_backend() -> object:
    """The backend behind ``sglang serve MODEL --model-type kevlar`` (entry point group ``sglang.serve_backends``)."""
    from sglang.cli.serve_backends import ServeBackend

    def run(request: Any) -> None:
        _serve(request.argv[1:] if request.model_path_is_positional else request.argv)

    return ServeBackend(api_version=1, run=run, requires_model_path=False)


def _serve(arguments: Sequence[str]) -> None:
    """Become ``sglang-kevlar serve``. The launcher must not have imported SGLang, so it needs a fresh process."""
    os.execv(sys.executable, [sys.executable, "-m", "sglang_kevlar", "serve", *arguments])


def replace() -> None:
    """Exec SGLang-Kevlar if this process was started as SGLang's server or router and the variable is set."""
    wanted = os.environ.get(REPLACE, "")
    if wanted in ("", "0"):
        return
    given = flags(getattr(sys, "argv", []), sys.orig_argv)
    if given is None:
        return
    try:
        if wanted != "1":
            raise ValueError(f"{REPLACE} must be 1 (SGLang's commands start SGLang-Kevlar), 0 or unset, got {wanted!r}")
        if sys.argv[0] == "-m":
            os.execv(sys.executable, [sys.executable, "-m", _REPLACEMENTS[_module(sys.argv, sys.orig_argv)], *given])
        _serve(sys.argv[2:])
    except (OSError, ValueError) as error:
        # Python only prints an exception from a .pth file and continues, so SGLang's server would start after all.
        print(f"sglang-kevlar: error: {error}", file=sys.stderr, flush=True)
        os._exit(_EXIT_CONFIG)
