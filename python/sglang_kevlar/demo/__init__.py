"""The model for ``sglang-kevlar serve --demo``: a small chat model from the Hugging Face Hub.

If the download fails, the demo falls back to a tiny built-in model, which only imitates Python docstrings.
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
#: Timeout for the Hub's first response.
CONNECT_TIMEOUT_S = 8
#: Timeout for a stalled download. The Hub client itself would keep retrying for minutes.
STALL_TIMEOUT_S = 30

#: The built-in model was trained with reasoning and tool calls.
BUILT_IN = (
    *("--model-path", str(Path(__file__).with_name("model"))),
    *("--reasoning-parser", "qwen3", "--tool-call-parser", "qwen"),
)
#: In float32, a response after a failover exactly matches the failure-free one. But the KV of a token then takes 46 KB,
#: and the default pool would take 3 GB for each worker group.
ON_CPU = ("--dtype", "float32", "--max-total-tokens", "16384")


def flags() -> list[str]:
    """Return the flags that serve the demo model. Downloads the model if needed, and warns on stderr if that fails."""
    # Download in a subprocess, because this process becomes the launcher, which must stay small.
    fetch = [sys.executable, "-m", "sglang_kevlar.demo.fetch", MODEL, str(CONNECT_TIMEOUT_S), str(STALL_TIMEOUT_S)]
    # With Xet, the Hub's newer storage, the client reports no progress while it waits, and some networks block Xet.
    environment = {"HF_HUB_DISABLE_XET": "1", **os.environ, PARENT_ENV: str(os.getpid())}
    done = subprocess.run(fetch, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    last_line = (done.stdout.splitlines() or ["see above"])[-1]
    if done.returncode == 0:
        model_flags = ["--model-path", last_line, *(ON_CPU if host.device() == "cpu" else ())]
    else:
        print(
            f"warning: {MODEL} cannot be downloaded: {last_line}\n"
            "warning: Serving the tiny built-in model instead, which only imitates Python docstrings.",
            file=sys.stderr,
            flush=True,
        )
        model_flags = [*BUILT_IN]
    return [*model_flags, "--served-model-name", "demo"]
