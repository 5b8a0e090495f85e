#!/usr/bin/env python3
"""Print the folder of SmolLM2-135M-Instruct, the model of `sglang-kevlar serve --demo`.

The model is fetched from the Hugging Face hub, unless its cache has it. Its weights are in bf16. Exact
comparisons of outputs need `--dtype float32`.
"""

from __future__ import annotations

import subprocess
import sys

from sglang_kevlar.demo import CONNECT_TIMEOUT_S, MODEL, STALL_TIMEOUT_S

if __name__ == "__main__":
    command = [sys.executable, "-m", "sglang_kevlar.demo.fetch", MODEL, str(CONNECT_TIMEOUT_S), str(STALL_TIMEOUT_S)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    last_line = done.stdout.strip().rpartition("\n")[2]  # the folder, or why there is none
    if done.returncode != 0:
        sys.exit(f"error: {last_line}")
    print(last_line)
