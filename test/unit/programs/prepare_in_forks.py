"""Runs launcher.prepare in one fork for each case: a run directory, flags, and a GPU count (None: the real one)."""

import json
import os
import sys

import torch

from sglang_kevlar.features.preparation import plugins
from sglang_kevlar.runtime.launcher import prepare

for run_dir, argv, gpus in json.loads(sys.argv[1]):
    if (child := os.fork()) == 0:
        if gpus is not None:
            torch.cuda.device_count = lambda gpus=gpus: gpus
            torch.cuda.mem_get_info = lambda device: (140 << 30, 141 << 30)
            torch.accelerator.is_available = lambda gpus=gpus: gpus > 0
        os.dup2(os.open(f"{run_dir}/stderr", os.O_WRONLY | os.O_CREAT), 2)
        status = 1
        try:
            status = prepare.main(argv, plugins)
        except SystemExit as exit_:
            status = exit_.code
        finally:
            sys.stderr.flush()
            os._exit(status)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
