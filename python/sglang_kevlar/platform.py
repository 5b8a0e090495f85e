"""Alias of ``sglang_cpu`` under its former name, which environments installed by older versions import at startup."""

from __future__ import annotations

import sys

from sglang_cpu import activate, torchvision_shim

__all__ = ["activate", "torchvision_shim"]

sys.modules[f"{__name__}.torchvision_shim"] = torchvision_shim
