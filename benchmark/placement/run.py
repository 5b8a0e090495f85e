#!/usr/bin/env python3
"""Compare our placement with four baselines on simulated engines, with public traces and generated traffic.

    python benchmark/placement/run.py FOLDER_OF_TRACES

Our rule is the server's real core. The baselines are round robin, cache_aware of sglang-router and of smg, and the cost
of Dynamo's KV router with exact knowledge of each cache. Time is virtual, so the results do not depend on this machine.
"""

from __future__ import annotations

import argparse
import logging
import statistics
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from placement.replay import BASELINES, OURS, RULES, Result, replay
from placement.settings import SETTINGS, Setting, h100s, read, recorded
from sglang_kevlar.verify.options import bounded

METRICS = {"latency_s": "mean latency", "ttft_s": "mean TTFT", "ttft_p99_s": "p99 TTFT"}
#: We lose a setting if one metric is more than so many times a baseline's, and longer by at least `MIN_DIFFERENCE_S`.
MARGINS = {"latency_s": 1.02, "ttft_s": 1.05, "ttft_p99_s": 1.10}
MIN_DIFFERENCE_S = 0.01
#: Nothing was tuned on these.
SEEDS = range(101, 110)

ByRule = dict[str, Result]


def settings_for(traces: Path | None, counts: Sequence[int], loads: Sequence[float]) -> dict[str, Setting]:
    if traces is None:
        return {name: setting for name, setting in SETTINGS.items() if setting.trace is None}
    if traces.is_dir():
        return SETTINGS
    return {
        f"{replicas} replicas, {100 * load:g} %": recorded(str(traces.absolute()), load, h100s(replicas))
        for replicas in counts
        for load in loads
    }


def measure(setting: Setting, traces: Path, seed: int) -> ByRule:
    logging.disable(logging.ERROR)  # the core reports each kill
    rows = setting.rows(traces, seed)
    return {rule: Result.of(replay(rows, rule, setting.deployment, seed)) for rule in RULES}


def mean_of(seeds: Sequence[ByRule]) -> ByRule:
    return {rule: Result(*map(statistics.fmean, zip(*(each[rule] for each in seeds), strict=True))) for rule in RULES}


def ttft_range(seeds: Sequence[ByRule]) -> str:
    """Ours over that baseline whose mean TTFT is best over all seeds."""
    means = mean_of(seeds)
    best = min(BASELINES, key=lambda rule: means[rule].ttft_s)
    ratios = [each[OURS].ttft_s / each[best].ttft_s for each in seeds]
    return f"{min(ratios):.2f} to {max(ratios):.2f}"


def ratio(by_rule: ByRule, metric: str) -> float:
    """Ours over the best baseline."""
    return getattr(by_rule[OURS], metric) / min(getattr(by_rule[rule], metric) for rule in BASELINES)


def is_lost(by_rule: ByRule, metric: str) -> bool:
    ours_s = getattr(by_rule[OURS], metric)
    best_s = ours_s / ratio(by_rule, metric)
    return ours_s > MARGINS[metric] * best_s and ours_s - best_s >= MIN_DIFFERENCE_S


def table(results: dict[str, list[ByRule]]) -> str:
    lines = []
    for name, seeds in results.items():
        by_rule = mean_of(seeds)
        seconds = [" / ".join(f"{getattr(by_rule[rule], metric):.3f}" for metric in METRICS) for rule in RULES]
        ratios = " / ".join(f"{ratio(by_rule, metric):.2f}" for metric in METRICS)
        lost = ", ".join(title for metric, title in METRICS.items() if is_lost(by_rule, metric))
        lines.append([name, *seconds, ratios, ttft_range(seeds), lost])
    return report.markdown(["setting", *RULES, "ours / best baseline", "mean TTFT, by seed", "lost"], lines)


def plot(results: dict[str, ByRule], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 1 + 0.22 * len(results)), layout="constrained")
    for axes, (metric, title) in zip(figure.subplots(1, 3, sharey=True), METRICS.items(), strict=True):
        colors = ["tab:red" if is_lost(each, metric) else "tab:blue" for each in results.values()]
        axes.use_sticky_edges = False
        axes.barh([*results], [ratio(each, metric) - 1 for each in results.values()], left=1, color=colors)
        axes.axvline(1, color="black")
        axes.set_xlabel(title)
        axes.grid(alpha=0.3)
    axes.set_ylim(len(results), -1)
    figure.suptitle("Simulated placement: ours over the best baseline. Below 1 we are faster; red is a loss.")
    figure.savefig(path, dpi=100)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "traces",
        nargs="?",
        type=Path,
        help="the folder with the public traces, or one trace in Mooncake's format (default: generated traffic only)",
    )
    parser.add_argument("--only", default="", metavar="TEXT", help="run the settings with this text in their names")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS, metavar="N")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="needs matplotlib")
    own = parser.add_argument_group("with one trace")
    own.add_argument("--replicas", nargs="+", type=bounded(int, 2), default=[2, 8, 64], metavar="N")
    share = "shares of the load that saturates round robin (default: 0.5 0.9)"
    own.add_argument("--loads", nargs="+", type=bounded(float, 0.01), default=[0.5, 0.9], metavar="X", help=share)
    args = parse_with_quick(parser, only="chats, mixed", seeds=[1])
    known = settings_for(args.traces, args.replicas, args.loads)
    settings = {name: setting for name, setting in known.items() if args.only in name}
    if not settings:
        parser.error(f"no setting has {args.only!r} in its name; there are: {'; '.join(known)}")
    results: dict[str, list[ByRule]] = {}
    try:
        for trace in {setting.trace for setting in settings.values() if setting.trace}:
            read(args.traces / trace)
        with report.keeping("placement", args, results), ProcessPoolExecutor() as pool:
            for name, setting in settings.items():
                print(name, file=sys.stderr, flush=True)
                results[name] = [*pool.map(partial(measure, setting, args.traces), args.seeds)]
    except (OSError, ValueError) as error:
        parser.error(str(error))
    print(f"Simulated. {' / '.join(METRICS.values())}, in seconds:\n\n{table(results)}")
    if args.plot is not None:
        plot({name: mean_of(seeds) for name, seeds in results.items()}, args.plot)


if __name__ == "__main__":
    main()
