"""Runs a module's main() on the simulated GPU. Arguments: the module, then its own arguments."""

import importlib
import os
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[2] / "gpu" / "programs"))
    module = sys.argv.pop(1)
    from kevlar_testing.gpu_simulated import simulated_sglang

    simulated_sglang.prepare()
    importlib.import_module(module).main()
    sys.stdout.flush()
    os._exit(0)  # SGLang has threads that do not end
