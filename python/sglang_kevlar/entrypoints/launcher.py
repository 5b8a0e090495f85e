"""The launcher, as the child of a program that starts a server."""

from __future__ import annotations

import sys

from sglang_kevlar.runtime.launcher.commands import split_internal
from sglang_kevlar.runtime.launcher.main import run

if __name__ == "__main__":
    internal, argv = split_internal(sys.argv[1:])
    sys.exit(run(argv, internal))
