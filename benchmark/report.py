"""Reporting: percentiles, confidence intervals, the hardware, Markdown tables, and the JSON file of raw results."""

from __future__ import annotations

import argparse
import contextlib
import datetime
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from sglang_kevlar.verify import hardware

RESULTS = Path(os.environ.get("KEVLAR_BENCHMARK_RESULTS", Path(__file__).resolve().parent / "results"))
#: Student's t at 97.5 %, by degrees of freedom. More than these take the last one, which widens an interval a little.
T_QUANTILES = dict(enumerate((12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228), 1))


def milliseconds(seconds: Sequence[float]) -> str:
    """p50 / p99 / max in ms, as a table cell."""
    if not seconds:
        return "-"
    return " / ".join(f"{1e3 * value:.0f}" for value in [*np.percentile(seconds, (50, 99)), max(seconds)])


def markdown(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(str(cell) for cell in line) + " |" for line in lines)


def ratio_over_starts(values: Sequence[float], baseline: Sequence[float]) -> str:
    """The geometric mean of the starts' ratios, with its 95 % interval by Student's t, as a table cell."""
    logs = np.log(np.divide(values, baseline))
    if len(logs) < 2:
        return f"{np.exp(logs[0]):.3f}"
    quantile = T_QUANTILES[min(len(logs) - 1, len(T_QUANTILES))]
    mean, margin = logs.mean(), quantile * logs.std(ddof=1) / np.sqrt(len(logs))
    return f"{np.exp(mean):.3f} ({np.exp(mean - margin):.3f}-{np.exp(mean + margin):.3f})"


def machine() -> dict[str, Any]:
    """The time, commit, hardware and load average of the measurement."""
    root = Path(__file__).resolve().parents[1]
    commit = subprocess.run(["git", "describe", "--always", "--dirty"], cwd=root, capture_output=True, text=True)
    return {
        "at": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "commit": commit.stdout.strip(),
        **hardware.describe(),
        "load": os.getloadavg(),
    }


def describe(before: dict[str, Any]) -> str:
    """The line that is printed above the tables."""
    load = f"load before {before['load'][0]:.1f}, at the end {os.getloadavg()[0]:.1f}"
    hardware = ", ".join(filter(None, [f"{before['cores']} x {before['cpu']}", before["gpus"]]))
    return f"{before['at']}, commit {before['commit']}, {hardware}, {load}"


@contextlib.contextmanager
def keeping(name: str, options: argparse.Namespace, values: Any) -> Iterator[dict[str, Any]]:
    """Yield `machine`, and save ``values`` at the end if there are any, also after an error."""
    before = machine()
    try:
        yield before
    finally:
        if values:
            plain = {option: str(value) for option, value in vars(options).items()}
            path = save(name, {"machine": before, "options": plain, "values": values})
            print(f"raw results: {path}", file=sys.stderr)


def save(name: str, content: dict[str, Any]) -> Path:
    """Write ``content`` to ``NAME-TIME.json`` in `RESULTS`."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    path = RESULTS / f"{name}-{datetime.datetime.now():%Y%m%d-%H%M%S}.json"
    path.write_text(json.dumps(content, indent=1))
    return path
