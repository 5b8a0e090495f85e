"""Prints the supported SGLang version that this environment is checked against."""

from sglang_kevlar.upstream import contract

print(contract.tested_version())
