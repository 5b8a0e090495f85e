"""The preparation of a launch, with its usual arguments, on the mocked GPUs that `mocked_gpus.HARDWARE` names."""

import gc
import os
import sys
import tempfile
from pathlib import Path

from kevlar_testing.cuda_stub import mocked_gpus
from sglang_kevlar.features.preparation import plugins
from sglang_kevlar.runtime.launcher import prepare
from sglang_kevlar.runtime.supervisor import cuda_probe

gc.disable()
with tempfile.TemporaryDirectory() as folder:
    mocked_gpus.mock(os.environ[mocked_gpus.HARDWARE], Path(folder))
    with cuda_probe.from_a_child():
        status = prepare.main(sys.argv[1:], plugins)
os._exit(status)
