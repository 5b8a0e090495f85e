"""Describes the hardware of this host, without anything that identifies the host, and finds GPUs that are in use."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

PROBE_TIMEOUT_S = 300.0


class GpusUnavailableError(Exception):
    """A model must not be loaded: it could take the memory of a server that is running."""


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


def require_free(gpus: Sequence[int], timeout_s: float = 0.0) -> None:
    """Raises GpusUnavailableError. ``timeout_s``: how long a server that has just stopped may take to free them."""
    deadline = time.monotonic() + timeout_s
    while gpus and (busy := _busy(gpus)):
        if time.monotonic() >= deadline:
            raise GpusUnavailableError(
                f"GPU {', '.join(busy)} is in use or does not respond. Stop what runs there, or choose other GPUs with "
                "CUDA_VISIBLE_DEVICES or --base-gpu-id, or fewer with --worker-groups"
            )


def _busy(gpus: Sequence[int]) -> list[str]:
    # In another process, because the probe's CUDA contexts would take memory from the servers for the whole run.
    command = [sys.executable, "-m", __name__, *map(str, gpus)]
    try:
        probe = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=PROBE_TIMEOUT_S)
    except subprocess.SubprocessError as error:
        raise GpusUnavailableError(f"the probe of the GPUs' free memory has failed: {error}") from None
    return probe.stdout.splitlines()[-1].split()


if __name__ == "__main__":
    from sglang_kevlar.config.group_count import HostCapacity

    host = HostCapacity("cuda")
    print(*(gpu for gpu in sys.argv[1:] if not host.is_free(int(gpu))))
