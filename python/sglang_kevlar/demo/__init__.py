"""Provides the model of ``sglang-kevlar serve --demo``: a small one from the Hugging Face hub that answers questions.

If the model cannot be fetched, a built-in one takes its place, which only talks like Python's docstrings.
`serve_command` uses this package.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from sglang_kevlar.install_engine import host
from sglang_kevlar.runtime.processes.process import PARENT_ENV

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
#: seconds within which the hub must have answered for the first time
PATIENCE = 8
#: seconds that may pass without a byte of a file. The hub's client itself would try for minutes.
SILENCE = 30

#: The built-in model was trained on thoughts and tool calls.
BUILT_IN = (
    *("--model-path", str(Path(__file__).with_name("model"))),
    *("--reasoning-parser", "qwen3", "--tool-call-parser", "qwen"),
)
#: In float32 an answer after a failover is exactly the undisturbed one. But the KV of a token then takes 46 KB, and the
#: usual pool would take 3 GB for each worker group.
ON_CPU = ("--dtype", "float32", "--max-total-tokens", "16384")


def flags() -> list[str]:
    """The flags that serve the demo model. Fetches the model if needed, and says on stderr when it cannot be had."""
    # Another process fetches the model, because this one becomes the launcher, which has to stay small.
    fetch = [sys.executable, "-m", "sglang_kevlar.demo.fetch", MODEL, str(PATIENCE), str(SILENCE)]
    # With Xet, the hub's newer storage, the client says nothing while it waits, and some networks do not reach that.
    environment = {"HF_HUB_DISABLE_XET": "1", **os.environ, PARENT_ENV: str(os.getpid())}
    done = subprocess.run(fetch, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    told = (done.stdout.splitlines() or ["see above"])[-1]
    if done.returncode == 0:
        own = ["--model-path", told, *(ON_CPU if host.device() == "cpu" else ())]
    else:
        print(
            f"warning: {MODEL} cannot be had: {told}\n"
            "warning: The small built-in model is served instead, which only talks like Python's docstrings.",
            file=sys.stderr,
            flush=True,
        )
        own = [*BUILT_IN]
    return [*own, "--served-model-name", "demo"]
