#!/usr/bin/env python3
"""Run the default setup on one large GPU, beside unmodified SGLang and through faults: see benchmark/README.md.

    python benchmark/gpu_defaults/run.py [--quick] [--model DIR] [SCENARIO ...]

Each result is saved as soon as it is measured. The exit status is 1 if a response was lost or wrong, a server raised a
false alarm, or a scenario did not finish.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import statistics
import sys
import tempfile
import traceback
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
import servers
from gpu_defaults.scenarios import DEFAULTS, SCENARIOS, Bench
from gpu_defaults.verdict import Row, problems_of
from options import parse_with_quick


def make_model(folder: Path) -> None:
    """Runs in a process of its own, whose CUDA context then takes no memory from the servers."""
    from gpu_defaults import random_llama

    random_llama.make(folder)


def default_model(on_gpu: bool) -> Path:
    if not on_gpu:
        return servers.make_model()
    folder = Path(tempfile.gettempdir(), "kevlar-random-llama-8b")
    if not (folder / "config.json").exists():
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            pool.apply(make_model, [folder])
    return folder


def measure(name: str, bench: Bench) -> Iterator[Row]:
    try:
        with bench:
            yield from SCENARIOS[name](bench)
    except (RuntimeError, OSError) as error:
        traceback.print_exc()
        yield {"scenario": name, "error": str(error).partition("\n")[0]}


def _percent(share: float | None) -> str:
    return "" if share is None else f"{100 * share:.1f} %"


def overhead_cells(row: Row) -> list[object]:
    theirs, ours = statistics.median(row["sglang"]), statistics.median(row["kevlar"])
    return [
        row["overhead"],
        f"{1e3 * theirs:.2f}",
        f"{1e3 * ours:.2f}",
        f"{ours / theirs:.3f}",
        _percent(row["coverage"]),
    ]


def fault_cells(row: Row) -> list[object]:
    stalls = f"{row['median_stall_s']:.2f} / {row['max_stall_s']:.2f}"
    return [
        row["fault"],
        row["resumed"],
        len(row["lost"]),
        stalls,
        _percent(row["coverage"]),
        f"{row['deviation']:.2f}",
    ]


def tables(rows: list[Row]) -> str:
    overheads = [overhead_cells(row) for row in rows if "overhead" in row]
    faults = [fault_cells(row) for row in rows if "fault" in row]
    heads = (
        ["without a fault", "SGLang, ms", "SGLang-Kevlar, ms", "ratio", "coverage"],
        ["fault", "resumed", "lost", "stall, median / max, s", "coverage", "deviation, nats"],
    )
    return "\n\n".join(
        report.markdown(head, body) for head, body in zip(heads, (overheads, faults), strict=True) if body
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "scenarios", nargs="*", metavar="SCENARIO", help=f"{', '.join(SCENARIOS)}; default: the first four"
    )
    parser.add_argument(
        "--model", type=Path, help="default: Llama 8B's shape with random weights; on a CPU, a tiny one"
    )
    parser.add_argument("--port", type=int, default=30600, help="the first of ten")
    args = parse_with_quick(parser)
    if unknown := set(args.scenarios) - SCENARIOS.keys():
        parser.error(f"unknown scenario {', '.join(unknown)}")
    servers.exit_on_sigterm()
    machine = report.machine()
    on_gpu = bool(machine["gpus"])
    folder = report.RESULTS / f"gpu_defaults-{machine['at'][:19].replace(':', '')}-{args.port}"
    folder.mkdir(parents=True)
    bench = Bench(args.model or default_model(on_gpu), folder, args.port, on_gpu, args.quick)
    print(f"results and logs: {folder}", file=sys.stderr)
    rows: list[Row] = []
    for name in args.scenarios or DEFAULTS:
        for row in measure(name, bench):
            rows.append(row)
            (folder / "results.json").write_text(json.dumps({"machine": machine, "values": rows}, indent=1))
            (folder / "tables.md").write_text(tables(rows))
            print({key: value for key, value in row.items() if key != "status"}, file=sys.stderr, flush=True)
    problems = [problem for row in rows for problem in problems_of(row)]
    print(report.describe(machine), tables(rows), *problems, sep="\n\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
