"""On PYTHONPATH, this plants a fault in every rank: replicated KV is blanked before its checksum is computed."""

import importlib.machinery
import sys

_execute = importlib.machinery.SourceFileLoader.exec_module


def execute_and_plant(loader, module):
    _execute(loader, module)
    if module is sys.modules.get("sglang_kevlar.kv.replication.sender"):
        module.pack = lambda rows, block_tokens, out: out.fill(0)


importlib.machinery.SourceFileLoader.exec_module = execute_and_plant
