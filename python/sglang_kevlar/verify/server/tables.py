"""The contents of a report as tables of text, for the terminal and the HTML page."""

from __future__ import annotations

from statistics import median
from typing import NamedTuple

from sglang_kevlar.chaos.report import RESULT_LABELS
from sglang_kevlar.verify.server.checks import describe_problems, is_repeatable
from sglang_kevlar.verify.server.results import Failover, Report, Trial
from sglang_kevlar.verify.systems import LIVENESS_TIMEOUT_S

_FAULT_NOTES = {
    "kill": "The busiest replica's scheduler is killed. Unmodified SGLang restarts at once, and its clients retry.",
    "hang": f"A scheduler hangs. Unmodified SGLang is killed after {LIVENESS_TIMEOUT_S:g} s, as by a liveness probe.",
    "exception": "All ranks of a replica raise an exception. Unmodified SGLang would restart, as after a kill.",
}
FAULTS = tuple(_FAULT_NOTES)


class Table(NamedTuple):
    title: str
    note: str
    #: the first row is the head
    rows: list[list[str]]


def headline(report: Report) -> str:
    if report.verdict == "held":
        return "PASSED: no request was lost to a kill or a hang"
    return f"{'FAILED' if report.verdict == 'violated' else 'INCONCLUSIVE'}: {describe_problems(report.checks)}"


def checks(report: Report) -> Table:
    note = "Two failure-free runs of SGLang agree, so resumed responses must be exact."
    if not is_repeatable(report):
        note = (
            "Two failure-free runs of SGLang disagree, so exact output is not required. "
            f"Even without a fault, a token's logprob is up to {report.healthy_deviation:.2g} nats below the top one."
        )
    rows = [[each.check, each.demanded, each.found, RESULT_LABELS[each.held]] for each in report.checks]
    return Table("Checks", note, [["check", "expected", "found", "result"], *rows])


def overhead(report: Report) -> Table:
    runs = report.baseline, report.kevlar
    rows = [["", *(run.name for run in runs), "ratio"]]
    labels = {
        "tokens_per_s": "output tokens/s",
        "e2e_latency_ms": "mean E2E latency, ms",
        "ttft_ms": "mean TTFT, ms",
        "itl_ms": "mean ITL, ms",
        "median_itl_ms": "median ITL, ms",
    }
    for field, label in labels.items() if report.kevlar.rounds else ():
        theirs, ours = ([getattr(each, field) for each in run.rounds] for run in runs)
        cells = [f"{median(values):.1f} ({min(values):.1f} to {max(values):.1f})" for values in (theirs, ours)]
        rows.append([label, *cells, f"{median(ours) / median(theirs):.2f}" if median(theirs) else "-"])
    rows.append(["start, s", *(_number(run.start_s, ".0f") for run in runs), ""])
    note = f"Median and range of {report.load.rounds} batches of {report.load.batch} requests."
    if report.first_start_s is not None:
        note += f" Both reuse the downloads and kernels of a first start, which took {report.first_start_s:.0f} s."
    return Table("Overhead while nothing fails", note, rows)


def fault(report: Report, name: str) -> Table:
    columns = {run.name: _figures(run.trials[name]) for run in (report.baseline, report.kevlar) if name in run.trials}
    rows = [[label, *(column[label] for column in columns.values())] for label in next(iter(columns.values()), {})]
    return Table("An exception" if name == "exception" else f"A {name}", _FAULT_NOTES[name], [["", *columns], *rows])


def _figures(trial: Trial) -> dict[str, str]:
    moved = trial.failover
    reused = f"{moved.reused_tokens} of {moved.reused_tokens + moved.recomputed_tokens}" if moved else "-"
    return {
        "lost requests": f"{sum(trial.lost.values())} of {trial.requests}",
        "longest stall, s": f"{trial.stall_s:.2f}",
        "restart, s": _number(trial.restart_s, ".1f"),
        "recovery": _recovery(moved),
        "KV reused, tokens": reused,
        "files in /dev/shm": trial.describe_shm(),
    }


def _recovery(failover: Failover | None) -> str:
    if failover is None or not failover.recovery:
        return "-"
    method = failover.recovery.replace("_", " ")
    return method if failover.why_no_faster in ("", "off") else f"{method} (no faster one: {failover.why_no_faster})"


def recoveries(report: Report) -> Table:
    labels = ["longest stall, s", "restart, s", "KV reused, tokens"]
    rows = [["flags", *labels, "result"]]
    for run in report.recoveries:
        figures = _figures(run.trials["kill"]) if run.trials else {}
        rows.append(
            [run.name, *(figures.get(each, "-") for each in labels), report.recovery_problems[run.name] or "passed"]
        )
    note = "Each row is a new server with these flags, tested with one kill. You can use the flags that passed."
    return Table("Faster recoveries", note, rows)


def self_check(report: Report) -> Table:
    states: dict[str, list[str]] = {}
    for each in report.kevlar.features:
        states.setdefault(each.feature, []).append(each.state + (each.cause and f" ({each.cause})"))
    rows = [[feature, ", ".join(each)] for feature, each in states.items()]
    return Table("Self-check", "Which optional features were on at the end.", [["feature", "on each replica"], *rows])


def audits(report: Report) -> Table:
    rows = [["replica", "audit", "difference", "threshold", "result"]]
    for each in report.kevlar.audits:
        rows.append([str(each.group), each.kind, _number(each.difference), _number(each.threshold), each.result])
    note = "Logprob differences, in nats. If a healthy replica is near the threshold, audits may raise false alarms."
    return Table("Audit noise", note, rows)


def setup(report: Report) -> Table:
    load = report.load
    note = (
        f"Random prompts of {load.input_len} tokens, with {load.output_len} output tokens. "
        f"Around each fault, {load.requests_per_s:.2g} requests/s arrive for {load.duration_s:g} s."
    )
    return Table("Setup", note, [["", ""], *([name, str(value)] for name, value in report.setup.items() if value)])


def _number(value: float | None, style: str = "g") -> str:
    return "-" if value is None else format(value, style)
