"""Fills and signs the pool memory at the given path, then kills itself."""

import os
import signal
import sys

import numpy as np

from sglang_kevlar.kv.persistent.memory import PoolMemory

memory = PoolMemory(sys.argv[1])
kept = np.frombuffer(memory.take(8000, "kv"), np.uint64)
assert not memory.recognise("model")
memory.sign()
kept[:] = np.arange(1000)
memory.budget = 77
os.kill(os.getpid(), signal.SIGKILL)
