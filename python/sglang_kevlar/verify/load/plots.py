"""Plots the systems' metrics over time, around a fault. Needs matplotlib."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

from sglang_kevlar.verify.load.timeline import LatencyTarget, SystemResult, throughput_over_time

THROUGHPUT_BINS = 40


def comparison(results: Sequence[SystemResult], target: LatencyTarget, title: str) -> Figure:
    """TTFT, ITL, throughput, failed requests and missed latency targets."""
    figure = Figure(figsize=(9, 10), layout="constrained")
    panels = figure.subplots(5, 1, sharex=True, height_ratios=(3, 3, 3, 2, 2))
    ttft, itl, tokens, failed, missed = panels
    begin = min(result.began for result in results)
    end = max(max([0.0, *result.token_times(), *(r.arrived for r in result.requests)]) for result in results)
    for number, result in enumerate(results):
        line = {"color": f"C{number}", "linestyle": "--" if number else "-"}
        dots = {"color": f"C{number}", "marker": "x" if number else "o", "s": 16, "alpha": 0.8}
        _plot_latencies(ttft, itl, result, dots)
        edges, rates = throughput_over_time(result, (end - begin) / THROUGHPUT_BINS)
        tokens.stairs(rates, edges, linewidth=1.5, **line)
        for panel, moments in (
            (failed, [r.failed for r in result.requests]),
            (missed, [r.missed_at(target) for r in result.requests]),
        ):
            times = sorted(when for when in moments if when is not None)
            counts = [*range(len(times) + 1), len(times)]
            panel.step([begin, *times, max([end, *times])], counts, where="post", **line)
    for panel, limit_s in ((ttft, target.ttft_s), (itl, target.itl_s)):
        panel.axhline(limit_s, color="red", linewidth=0.8, linestyle=":", label="latency target")
        use_log_scale(panel)
    for panel in (failed, missed):
        panel.yaxis.set_major_locator(MaxNLocator(4, integer=True))
        panel.set_ylim(-0.2, max(1.2, panel.get_ylim()[1]))
    ttft.set_ylabel("TTFT of each request, s\n(at its arrival)")
    itl.set_ylabel("longest ITL of\neach request, s\n(at the gap's start)")
    tokens.set_ylabel("output tokens/s")
    failed.set_ylabel("failed requests\n(cumulative)")
    missed.set_ylabel("missed the target\n(cumulative)")
    mark_fault(panels)
    figure.legend(*ttft.get_legend_handles_labels(), loc="outside lower center", ncols=3)
    figure.suptitle(title)
    return figure


def _plot_latencies(ttft: Axes, itl: Axes, result: SystemResult, style: dict[str, Any]) -> None:
    started = [request for request in result.requests if request.tokens]
    ttft.scatter([r.arrived for r in started], [r.tokens[0] - r.arrived for r in started], label=result.name, **style)
    longest = [max(zip(r.itls, r.tokens, strict=False)) for r in started if r.itls]
    itl.scatter([when for _, when in longest], [gap for gap, _ in longest], **style)


def use_log_scale(panel: Axes) -> None:
    """With labels such as 0.5 and 20, where matplotlib would write powers of ten. Call this after plotting."""
    panel.set_yscale("log")
    low, high = panel.get_ylim()
    steps = range(1, 10) if high < 5 * low else (1, 2, 5) if high < 500 * low else (1,)
    panel.yaxis.set_major_locator(LogLocator(subs=tuple(steps)))
    panel.yaxis.set_major_formatter("{x:g}")
    panel.yaxis.set_minor_formatter(NullFormatter())


def mark_fault(panels: Sequence[Axes]) -> None:
    for panel in panels:
        panel.axvline(0, color="black", linewidth=0.8, linestyle="--")
        panel.grid(alpha=0.3)
    panels[-1].set_xlabel("seconds after the fault")
