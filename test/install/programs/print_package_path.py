"""Prints where sglang_kevlar is imported from."""

import sglang_kevlar

print(sglang_kevlar.__file__)
