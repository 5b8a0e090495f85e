"""``--stock``: runs SGLang's own server, as ``python -m sglang.launch_server`` does.

This module is needed because a CPU build of torch cannot import torchvision without our shim, and because SGLang does
not find the compiler that pip brings. SGLang's child processes import the main module again, so they get the shim, too.
"""

from __future__ import annotations

import os
import runpy

from sglang_cpu import torchvision_shim
from sglang_kevlar.config import cuda_toolkit

torchvision_shim.install()

if __name__ == "__main__":
    from sglang_kevlar.config import flag_errors

    os.environ.update(cuda_toolkit.variables(os.environ))
    with flag_errors.accepting_extra_flags(dropped=()):
        runpy.run_module("sglang.launch_server", run_name="__main__")
