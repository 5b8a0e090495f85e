"""Prints the supported SGLang version that this environment is checked against."""

from sglang_kevlar.upstream import releases

print(releases.tested_version())
