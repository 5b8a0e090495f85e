"""The plot of the paper's experiment."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import matplotlib

from experiment.figures import WINDOW_S, Run, rolling_ttft, throughput
from sglang_kevlar.verify.load.plots import mark_fault, use_log_scale

matplotlib.use("Agg")
from matplotlib import pyplot


def draw(runs: Sequence[Run], path: Path) -> None:
    """The paper's plot: TTFT and throughput. All ``runs`` have the same request rate, and a kill."""
    figure, (above, below) = pyplot.subplots(2, 1, sharex=True, figsize=(9, 6.5), layout="constrained")
    for run in runs:
        assert run.killed_at is not None
        at, ttft = rolling_ttft(run)
        above.plot(at - run.killed_at, ttft, label=run.system)
        at, tokens = throughput(run)
        below.plot(at - run.killed_at, tokens, label=run.system)
    mark_fault([above, below])
    # A run that is shorter than the window has no points, which matplotlib cannot put on a logarithmic axis.
    if any(len(line.get_ydata()) for line in above.lines[: len(runs)]):
        use_log_scale(above)
    above.set_ylabel(f"TTFT, s\n(mean of {WINDOW_S:g} s of arrivals)")
    above.legend(loc="upper right")
    below.set_ylabel("tokens/s received")
    figure.suptitle(f"{runs[0].rate:g} requests per second")
    figure.savefig(path)
    pyplot.close(figure)
