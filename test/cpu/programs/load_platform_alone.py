"""Loads SGLang's plugins where SGLang-Kevlar cannot be imported, and prints the platform."""

# The order of imports and calls matters here.
# ruff: noqa: E402

import sys

for name in [name for name in sys.modules if name.startswith("sglang_kevlar")]:
    del sys.modules[name]  # hooks of this environment have imported it
sys.modules["sglang_kevlar"] = None
from sglang_cpu import hooks, torchvision_shim

torchvision_shim.install()
from sglang.srt.plugins import load_plugins

load_plugins()
from sglang.srt.platforms import current_platform

print(hooks._applied, type(current_platform).__name__, hooks.__file__)
