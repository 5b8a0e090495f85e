"""Checks the CPU platform's contract with the installed SGLang."""

# The order of imports and calls matters here.
# ruff: noqa: E402

from sglang_cpu import torchvision_shim

torchvision_shim.install()
from sglang_kevlar.upstream import contract

contract.check("cpu")
