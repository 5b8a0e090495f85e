"""Runs the fork server's imports on mocked GPUs, and prints what would keep it from working. Argument: a folder."""

import ctypes
import gc
import json
import sys
from pathlib import Path

from kevlar_testing.cuda_stub import mocked_gpus
from sglang_kevlar.runtime.launcher import upstream_check
from sglang_kevlar.runtime.supervisor import cuda_probe, forkserver
from sglang_kevlar.upstream import contract

gc.disable()
mocked_gpus.mock("h200", Path(sys.argv[1]))
with cuda_probe.from_a_child():
    upstream_check.load()
    forkserver._import_the_rest()
    unfit = forkserver.why_not_forkable()
    print("the imports have ended", file=sys.stderr, flush=True)
    moved = [problem for feature in contract.OPTIONAL for problem in contract.moved(feature)]
print(json.dumps({"unfit": unfit, "moved": moved, "has_flashinfer": "flashinfer" in sys.modules}))
ctypes.CDLL("libcuda.so.1").cuInit(0)  # shows that the stub reports calls
