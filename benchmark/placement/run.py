#!/usr/bin/env python3
"""Replay a trace in Mooncake's format on simulated engines, under our placement and under three baselines.

    python benchmark/placement/run.py TRACE.jsonl

Our rule is the server's real core. The baselines are round robin, sglang-router's cache_aware, and the cost of Dynamo's
KV router with exact knowledge of each cache. Time is virtual, so the results do not depend on this machine.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from placement.engine import POOL_TOKENS
from placement.replay import OURS, RULES, Result, Setting, replay, saturating_speed
from placement.traces import TRACE_BLOCK, Row, read_trace, synthetic_trace
from sglang_kevlar.verify.options import bounded

METRICS = {"latency_s": "mean latency", "ttft_s": "mean TTFT", "ttft_p99_s": "p99 TTFT"}
#: eight replicas at the trace's own rate, and at twice that rate with larger caches
FIXED_SETTINGS = {
    "8, recorded rate": Setting(8, 1, POOL_TOKENS),
    "8, twice the recorded rate, KV pools of 2M tokens": Setting(8, 2, 2_000_000),
}

Results = dict[str, dict[str, Result]]


def settings(rows: Sequence[Row], replicas: Sequence[int], loads: Sequence[float]) -> Iterator[tuple[str, Setting]]:
    for count in replicas:
        full_speed = saturating_speed(rows, count, POOL_TOKENS)
        for load in loads:
            yield f"{count}, {100 * load:g} %", Setting(count, load * full_speed, POOL_TOKENS)
            yield f"{count}, {100 * load:g} %, kill", Setting(count, load * full_speed, POOL_TOKENS, has_kill=True)
    yield from FIXED_SETTINGS.items()


def table(results: Results) -> str:
    """Each cell has the `METRICS`: in seconds, and in the last column as ratios."""
    lines = []
    for name, by_rule in results.items():
        seconds = {rule: [getattr(result, metric) for metric in METRICS] for rule, result in by_rule.items()}
        best = map(min, zip(*(values for rule, values in seconds.items() if rule != OURS), strict=True))
        ratios = [ours / theirs for ours, theirs in zip(seconds[OURS], best, strict=True)]
        lines.append([name, *(" / ".join(f"{value:.2f}" for value in cell) for cell in [*seconds.values(), ratios])])
    return report.markdown(["replicas, load", *RULES, "ours / best baseline"], lines)


def plot(results: Results, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 1.5 + 0.25 * len(results)), layout="constrained")
    for axes, (metric, title) in zip(figure.subplots(1, 3, sharey=True), METRICS.items(), strict=True):
        for rule, marker in zip((rule for rule in RULES if rule != OURS), "s^o", strict=True):
            ratios = [getattr(each[rule], metric) / getattr(each[OURS], metric) for each in results.values()]
            axes.plot(ratios, [*results], marker, label=rule)
        axes.axvline(1, color="black", label=OURS)
        axes.set_xlabel(f"{title}, over ours")
        axes.grid(alpha=0.3)
    axes.invert_yaxis()
    figure.suptitle("Simulated placement, by replicas and load. Right of the line, a baseline is slower.")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=len(RULES))
    figure.savefig(path, dpi=100)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", nargs="?", type=Path, help="JSON lines; --quick makes a small trace of its own")
    parser.add_argument("--replicas", nargs="+", type=bounded(int, 2), default=[2, 8, 64], metavar="N")
    share = "shares of the load that saturates round robin (default: 0.5 0.9)"
    parser.add_argument("--loads", nargs="+", type=bounded(float, 0.01), default=[0.5, 0.9], metavar="X", help=share)
    parser.add_argument("--plot", type=Path, metavar="FILE", help="needs matplotlib")
    args = parse_with_quick(parser, replicas=[2], loads=[0.9])
    if args.trace is None and not args.quick:
        parser.error("give the path of a trace")
    try:
        rows = synthetic_trace(100) if args.trace is None else read_trace(args.trace)
    except (OSError, ValueError) as error:
        parser.error(str(error))
    if (longest := max(TRACE_BLOCK * len(row.hash_ids) + row.output_tokens for row in rows)) > POOL_TOKENS:
        parser.error(f"a request has {longest} tokens, and the engines hold {POOL_TOKENS}")
    logging.disable(logging.ERROR)  # the core reports each kill
    results: Results = {}
    with report.keeping("placement", args, results):
        for name, setting in settings(rows, args.replicas, args.loads):
            print(f"{name}: {setting.speed:.2f} times the recorded rate", file=sys.stderr, flush=True)
            results[name] = {rule: Result.of(replay(rows, rule, setting)) for rule in RULES}
    print(f"Simulated, {len(rows)} requests. {' / '.join(METRICS.values())}, in seconds:\n\n{table(results)}")
    if args.plot is not None:
        plot(results, args.plot)


if __name__ == "__main__":
    main()
