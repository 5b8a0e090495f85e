"""Says what to install when SGLang is needed, but is missing or too old."""

from __future__ import annotations

import importlib.util
import sys

from sglang_kevlar.config.installation import EXIT_CONFIG, INSTALL_COMMAND
from sglang_kevlar.upstream import releases


def problem() -> str | None:
    """What to install, in one line; None if PyTorch and a usable SGLang are there. This imports neither."""
    for module, name in (("sglang", "SGLang"), ("torch", "PyTorch")):
        if importlib.util.find_spec(module) is None:
            return f"{name} is not installed in this environment; install it: {INSTALL_COMMAND}"
    try:
        releases.tested_version()
    except releases.UpstreamMismatchError as mismatch:
        return str(mismatch)
    return None


def exit_without_engine() -> None:
    """End this process with that line if there is one."""
    if text := problem():
        print(f"sglang-kevlar: error: {text}", file=sys.stderr)
        raise SystemExit(EXIT_CONFIG)


def raise_without_engine() -> None:
    """Raise ImportError with that line if there is one."""
    if text := problem():
        raise ImportError(text)
