"""`python -m sglang.benchmark.serving` in an installation without CUDA."""

import importlib.util
import runpy
import sys
import types

from sglang_cpu import torchvision_shim

# torch and torchvision are incompatible in such an installation.
torchvision_shim.install()
# The benchmark imports `datasets`, but needs it only for data sets that the tests do not use.
if importlib.util.find_spec("datasets") is None:
    sys.modules["datasets"] = types.ModuleType("datasets")
    sys.modules["datasets"].load_dataset = None
runpy.run_module("sglang.benchmark.serving", run_name="__main__", alter_sys=True)
