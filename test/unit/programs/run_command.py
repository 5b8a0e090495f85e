"""Runs a command module of sglang_kevlar with the given flags, and prints which heavy packages it imported."""

import importlib
import sys

command = importlib.import_module(f"sglang_kevlar.{sys.argv[1]}")
try:
    command.run(sys.argv[2:])
finally:
    print(sorted({"sglang", "torch"} & sys.modules.keys()))
