"""Lets SGLang's own commands start our server: by ``--model-type kevlar``, and in our container images.

``python3 -m sglang.launch_server ...`` and ``sglang serve ...`` start SGLang's server there, as everywhere else. With
the environment variable ``SGLANG_KEVLAR_REPLACE=1``, they start ours instead. That is for users who can set a
container's variables but not its command. A ``.pth`` file in the image calls `replace` whenever a Python starts. That
is early enough: importing SGLang takes seconds, and would be for nothing.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import PurePath
from typing import Any

REPLACE = "SGLANG_KEVLAR_REPLACE"
#: The same as `config.plan.EXIT_CONFIG`. It is not imported, because every Python of the image loads this module.
_EXIT_CONFIG = 78


def flags(argv: Sequence[str], original: Sequence[str]) -> list[str] | None:
    """The flags for the server, if this Python was started to run SGLang's server, or else None.

    ``argv`` and ``original`` are ``sys.argv`` and ``sys.orig_argv`` while the interpreter starts.
    """
    if argv[:1] == ["-m"]:
        # The interpreter's own options stand before the module's name, so it is found from the end.
        module = original[-len(argv)].removeprefix("-m")
        return list(argv[1:]) if module == "sglang.launch_server" else None
    if len(argv) < 2 or PurePath(argv[0]).name != "sglang" or argv[1] != "serve":
        return None
    if len(argv) > 2 and not argv[2].startswith("-"):
        return ["--model-path", *argv[2:]]
    return list(argv[2:])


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
    """Run our server in place of this process, if it was to be SGLang's server and the environment variable is set."""
    wanted = os.environ.get(REPLACE, "")
    if wanted in ("", "0"):
        return
    given = flags(getattr(sys, "argv", []), sys.orig_argv)
    if given is None:
        return
    try:
        if wanted != "1":
            raise ValueError(
                f"{REPLACE} is 1 (upstream's commands start SGLang-Kevlar), 0 or not set, and not {wanted!r}"
            )
        if sys.argv[0] == "-m":
            os.execv(sys.executable, [sys.executable, "-m", "sglang_kevlar.launch_server", *given])
        _serve(sys.argv[2:])
    except (OSError, ValueError) as error:
        # Python only prints an error that a .pth file raises, and goes on. So SGLang's server would start after all.
        print(f"sglang-kevlar: error: {error}", file=sys.stderr, flush=True)
        os._exit(_EXIT_CONFIG)
