"""Lets SGLang's own commands start SGLang-Kevlar: with ``--model-type kevlar``, and in our container images.

In the images, ``SGLANG_KEVLAR_REPLACE`` says what ``python3 -m sglang.launch_server ...`` and ``sglang serve ...``
start, for users who cannot change a container's command:

* ``1``: SGLang-Kevlar. ``python3 -m sglang_router.launch_router ...`` then starts our router, whether or not
  sglang-router is installed.
* ``auto``: SGLang-Kevlar wherever that is no worse, as `sglang_kevlar.drop_in` decides.
* ``0``: SGLang's server. So does no value, with a warning. It gets the keys of our variables, as with ``--stock``.

A ``.pth`` file in the image calls `replace` at every interpreter startup, before SGLang's slow import.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Sequence
from pathlib import PurePath
from typing import Any

REPLACE = "SGLANG_KEVLAR_REPLACE"
#: Duplicates `config.plan.EXIT_CONFIG` to avoid an import: every Python process in the image loads this module.
_EXIT_CONFIG = 78
#: Duplicates the variables of `config.api_keys.SERVER_KEYS`, for the same reason.
_KEY_VARIABLES = ("SGLANG_KEVLAR_API_KEY", "SGLANG_KEVLAR_ADMIN_API_KEY")
SERVER = "sglang.launch_server"
#: Our module for each module that ``python -m`` may be given.
_REPLACEMENTS = {
    SERVER: "sglang_kevlar.launch_server",
    "sglang_router.launch_router": "sglang_kevlar.launch_router",
}
#: Modules that start SGLang's server through its Python API, where no variable replaces it.
_EMBEDDERS = ("dynamo.sglang", "sglang_router.launch_server")
_ONLY_PRINT = ("-h", "--help", "--version")
_DRY_RUN = "--dry-run"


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

    # SGLang would answer a dry run itself, by repeating the command, and never call the backend.
    if sys.argv[1:2] == ["serve"] and _DRY_RUN in sys.argv and _asks_for_us(sys.argv):
        _serve(sys.argv[2:])

    def run(request: Any) -> None:
        _serve(request.argv[1:] if request.model_path_is_positional else request.argv)

    return ServeBackend(api_version=1, run=run, requires_model_path=False)


def _serve(arguments: Sequence[str]) -> None:
    """Become ``sglang-kevlar serve``. The launcher must not have imported SGLang, so it needs a fresh process."""
    os.execv(sys.executable, [sys.executable, "-m", "sglang_kevlar", "serve", *arguments])


def warn_of_no_failover(what: str, reason: str, remedy: str) -> None:
    """The one line that precedes SGLang's own ``what``: "server" or "router"."""
    text = f"SGLang's own {what} runs, without failover: {reason}. For failover, {remedy}."
    print(f"sglang-kevlar: warning: {text}", file=sys.stderr, flush=True)


def _asks_for_us(given: Sequence[str]) -> bool:
    words = {part for word in given for part in (word.split("=") if word.startswith("--model-type=") else [word])}
    return {"--model-type", "kevlar"} <= words


def _serves_with_sglang(given: Sequence[str]) -> bool:
    """Whether SGLang's command would serve with these flags, and not only print something or start us itself."""
    return not _asks_for_us(given) and set(given).isdisjoint(_ONLY_PRINT)


def _keep_keys() -> None:
    """Exec SGLang's server with the keys of our variables, if there are any. By itself it would be open to all."""
    if any(os.environ.get(name, "").strip() for name in _KEY_VARIABLES):
        os.execv(sys.executable, [sys.executable, "-m", "sglang_kevlar.runtime.stock", *sys.argv[1:]])


def _start(wanted: str, module: str, given: Sequence[str]) -> None:
    """Exec what ``wanted``, the value of the variable, asks for in place of ``module``. Returns if that is nothing."""
    if wanted == "1":
        if sys.argv[0] == "-m":
            os.execv(sys.executable, [sys.executable, "-m", _REPLACEMENTS[module], *given])
        _serve(sys.argv[2:])
    elif wanted not in ("", "0", "auto"):
        raise ValueError(f"{REPLACE} must be 1 (always start SGLang-Kevlar), auto, 0 or unset, got {wanted!r}")
    elif not _serves_with_sglang(given):
        return
    elif module == SERVER and wanted == "auto":
        os.execv(sys.executable, [sys.executable, "-m", "sglang_kevlar.drop_in", *sys.orig_argv[1:]])
    elif module == SERVER:
        if not wanted:
            warn_of_no_failover("server", f"{REPLACE} is not set", "set it to auto (0 hides this line)")
        _keep_keys()
    elif wanted == "auto":
        warn_of_no_failover("router", f"{REPLACE}=auto replaces only servers", "set it to 1 in this container")


def warn_if_ignored() -> None:
    """Warn if SGLang's command runs although the variable asks for us, because no image has installed the hook."""
    is_wanted = os.environ.get(REPLACE) in ("1", "auto")
    has_hook = replace.cache_info().currsize > 0
    is_module = SERVER in sys.orig_argv
    # SGLang's child processes inherit sys.argv, but not sys.orig_argv.
    is_script = [PurePath(word).name for word in sys.orig_argv[1:3]] == ["sglang", "serve"]
    if is_wanted and not has_hook and (is_module or is_script) and _serves_with_sglang(sys.orig_argv):
        remedy = f"run python -m {_REPLACEMENTS[SERVER]}"
        warn_of_no_failover("server", f"{REPLACE} works only in SGLang-Kevlar's images", remedy)


@functools.cache  # in a virtual environment, Python runs each .pth file twice
def replace() -> None:
    """Exec SGLang-Kevlar if this process was started as SGLang's server or router, and the variable asks for that."""
    wanted = os.environ.get(REPLACE, "")
    argv = getattr(sys, "argv", [])
    if not argv:
        return
    module = _module(argv, sys.orig_argv) if argv[0] == "-m" else SERVER
    if wanted != "0" and module in _EMBEDDERS and _serves_with_sglang(argv):
        remedy = "start it with SGLang's own command, or run it behind `sglang-kevlar router`"
        warn_of_no_failover("server", f"{module} starts it from Python", remedy)
    if (given := flags(argv, sys.orig_argv)) is None:
        return
    try:
        _start(wanted, module, given)
    except (OSError, ValueError) as error:
        # Python only prints an exception from a .pth file and continues, so SGLang's server would start after all.
        print(f"sglang-kevlar: error: {error}", file=sys.stderr, flush=True)
        os._exit(_EXIT_CONFIG)
