"""Runs a module's main() on the simulated GPU. Arguments: the module, then its own arguments."""

import importlib
import os
import sys
from pathlib import Path

if __name__ == "__main__":
    folder = Path(__file__).parents[1]
    sys.path[:0] = [str(folder), str(folder.with_name("gpu")), str(folder.parent)]
    module = sys.argv.pop(1)
    import simulated_sglang

    simulated_sglang.prepare()
    importlib.import_module(module).main()
    sys.stdout.flush()
    os._exit(0)  # SGLang has threads that do not end
