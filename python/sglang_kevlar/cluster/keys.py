"""``python -m sglang_kevlar.cluster.keys > FILE``: generates the key of a cluster (`config.keys`)."""

from __future__ import annotations

import os
import stat
import sys

from sglang_kevlar.config.keys import (
    ENVIRONMENT,
    ClusterKey,
    ClusterKeyError,
    admit_only,
    generate,
    is_loopback,
    limit_frames,
    load,
    secure_client,
    secure_server,
)

#: Alias of `ClusterKeyError`, part of the public API.
KeyProblem = ClusterKeyError

__all__ = [
    "ENVIRONMENT",
    "ClusterKey",
    "KeyProblem",
    "admit_only",
    "generate",
    "is_loopback",
    "limit_frames",
    "load",
    "secure_client",
    "secure_server",
]

if __name__ == "__main__":
    if sys.argv[1:]:
        sys.exit("usage: python -m sglang_kevlar.cluster.keys > FILE")
    if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
        # The shell created this file, with permissions that `load` may reject.
        os.fchmod(sys.stdout.fileno(), 0o600)
    print(generate())
