"""A rank that has mapped the weights of a daemon. Arguments: the daemon's socket and pid."""

import sys
import time

from sglang_kevlar.weights.rank import cache_daemon

cache_daemon._exit_with(sys.argv[1], int(sys.argv[2]))
print("mapped", flush=True)
time.sleep(60)
