"""Imports the given modules, and prints the names of all modules that are then loaded."""

import importlib
import sys

for module in sys.argv[1:]:
    importlib.import_module(module)
print(*sys.modules)
