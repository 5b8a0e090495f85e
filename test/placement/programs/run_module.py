"""Runs a module as __main__. Arguments: the module, then its own arguments."""

import runpy
import sys

del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__")
