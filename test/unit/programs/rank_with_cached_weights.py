"""A rank that has mapped the weights of a daemon. Arguments: the daemon's socket and pid."""

import sys
import time

from sglang_kevlar.worker import weight_cache

weight_cache._end_with(sys.argv[1], int(sys.argv[2]))
print("mapped", flush=True)
time.sleep(60)
