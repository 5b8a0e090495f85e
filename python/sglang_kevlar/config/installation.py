"""Which build of SGLang is installed, and the command that installs one.

The installer imports this module before any dependency is installed, so it uses only the standard library.
"""

from __future__ import annotations

import importlib.util
import sys

#: Names this interpreter, so that the command works even if the environment's scripts are not on the PATH.
INSTALL_COMMAND = f"{sys.executable} -m sglang_kevlar install-engine"
#: The exit status for a configuration error. Equal to `config.plan.EXIT_CONFIG`, whose module needs msgspec.
EXIT_CONFIG = 78


def installed_device() -> str | None:
    """The device that SGLang in this environment is installed for; None if SGLang is not installed."""
    if importlib.util.find_spec("sglang") is None:
        return None
    return "cpu" if importlib.util.find_spec("sgl_kernel") is None else "cuda"
