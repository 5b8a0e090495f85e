"""``import_without.py PACKAGE,... MODULE...``: imports the modules as if the packages were not installed."""

import importlib
import sys

for package in sys.argv[1].split(","):
    sys.modules[package] = None
for module in sys.argv[2:]:
    importlib.import_module(module)
