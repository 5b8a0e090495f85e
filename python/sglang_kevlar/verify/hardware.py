"""Describes the hardware of this host, without anything that identifies the host."""

from __future__ import annotations

import os
import platform
import subprocess
from collections import Counter
from pathlib import Path
from typing import Any


def describe() -> dict[str, Any]:
    models = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    return {
        "cpu": models[0].partition(":")[2].strip() if models else platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "gpus": ", ".join(f"{count} x {name}" for name, count in Counter(_query_gpus("name")).items()),
        "driver": "".join(_query_gpus("driver_version")[:1]),
    }


def _query_gpus(field: str) -> list[str]:
    command = ["nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader"]
    try:
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=30).stdout.splitlines()
    except (OSError, subprocess.SubprocessError):
        return []


def visible_gpus() -> int:
    """How many GPUs a server could use. This creates no CUDA context."""
    import torch

    return int(torch.cuda.device_count())
