"""Forks a single-threaded process once for each argument, a thread count or "", and prints the count of each fork."""

import os
import sys

import torch

from sglang_kevlar.runtime.supervisor import forkserver

assert forkserver.why_not_forkable() is None and torch.get_num_threads() == 1
for told in sys.argv[1:]:
    os.environ["SGLANG_KEVLAR_OMP_NUM_THREADS"] = told
    if os.fork():
        assert os.wait()[1] == 0
        continue
    forkserver._restore_threads()
    torch.rand(2048, 2048) @ torch.rand(2048, 2048)
    print(torch.get_num_threads(), os.environ.get("OMP_NUM_THREADS"), flush=True)
    os._exit(0)
