"""Starts a frontend; at its first import of torch, prints the visible GPUs and exits."""

import os
import runpy
import sys


def end_at_torch(event: str, arguments: tuple) -> None:
    if event == "import" and arguments[0] == "torch":
        print(f"torch sees {os.environ['CUDA_VISIBLE_DEVICES']!r}", flush=True)
        os._exit(0)


if __name__ == "__main__":
    sys.addaudithook(end_at_torch)
    runpy.run_module("sglang_kevlar.entrypoints.frontend", run_name="__main__")
