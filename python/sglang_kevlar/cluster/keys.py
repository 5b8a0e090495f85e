"""``python -m sglang_kevlar.cluster.keys > FILE``: generates the key of a cluster (`config.keys`)."""

from __future__ import annotations

import os
import stat
import sys

from sglang_kevlar.config.keys import generate

if __name__ == "__main__":
    if sys.argv[1:]:
        sys.exit("usage: python -m sglang_kevlar.cluster.keys > FILE")
    if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
        # The shell created this file, with permissions that `load` may reject.
        os.fchmod(sys.stdout.fileno(), 0o600)
    print(generate())
