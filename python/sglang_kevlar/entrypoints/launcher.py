"""The launcher, as the child of a program that starts a server."""

from __future__ import annotations

import sys

from sglang_kevlar.config import secret_flags
from sglang_kevlar.features.launcher import run
from sglang_kevlar.runtime.launcher.commands import split_internal

if __name__ == "__main__":
    internal, argv = split_internal(secret_flags.restored(sys.argv[1:]))
    sys.exit(run(argv, internal))
