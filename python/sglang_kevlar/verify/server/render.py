"""Renders a report for the terminal, and as one HTML page that loads nothing."""

from __future__ import annotations

import base64
import importlib.util
import io
from html import escape

from sglang_kevlar.chaos.report import aligned
from sglang_kevlar.verify.load.timeline import LatencyTarget
from sglang_kevlar.verify.server import tables
from sglang_kevlar.verify.server.results import Report
from sglang_kevlar.verify.server.tables import Table

#: for the plots alone
_TARGET = LatencyTarget(ttft_s=2.0, itl_s=1.0)
_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #1f2328; max-width: 56rem; margin: 2rem auto; padding: 0 1rem; }
h2 { margin: 2rem 0 0; font-size: 1.2rem; }
p { margin: .2rem 0 .6rem; color: #59636e; }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; }
th, td { text-align: left; padding: .3rem 1rem .3rem 0; border-bottom: 1px solid #d1d9e0; }
img { width: 100%; margin-top: 1rem; }
.verdict { padding: .8rem 1rem; border-radius: 6px; font-weight: 600; color: #82071e; background: #ffebe9; }
.verdict.held { color: #116329; background: #dafbe1; }
"""


def can_plot() -> bool:
    return importlib.util.find_spec("matplotlib") is not None


def text(report: Report) -> str:
    faults = [tables.fault(report, fault) for fault in tables.FAULTS]
    parts = []
    for title, note, rows in (tables.overhead(report), *faults, tables.recoveries(report), tables.checks(report)):
        if rows[1:]:
            parts.append("\n  ".join([f"{title}. {note}", *aligned(rows)]))
    return "\n\n".join([*parts, _headline(report)])


def page(report: Report) -> str:
    parts = [
        '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">',
        f"<title>SGLang-Kevlar failover report</title><style>{_STYLE}</style><h1>SGLang-Kevlar failover report</h1>",
        f'<div class="verdict {report.verdict}">{escape(_headline(report))}</div>',
        *(_html(table(report)) for table in (tables.checks, tables.setup, tables.overhead, tables.recoveries)),
        *(_html(tables.fault(report, fault)) + _plot(report, fault) for fault in tables.FAULTS),
        *(_html(table(report)) for table in (tables.self_check, tables.audits)),
    ]
    return "\n".join([*parts, "</html>\n"])


def _headline(report: Report) -> str:
    return tables.headline(report) + (f" (simulated: {how})" if (how := report.setup.get("simulated")) else "")


def _html(table: Table) -> str:
    def row(tag: str, cells: list[str]) -> str:
        return "<tr>" + "".join(f"<{tag}>{escape(cell)}</{tag}>" for cell in cells) + "</tr>"

    head, *rows = table.rows
    body = "\n".join([row("th", head), *(row("td", cells) for cells in rows)])
    return f"<h2>{table.title}</h2><p>{escape(table.note)}</p><table>{body}</table>" if rows else ""


def _plot(report: Report, fault: str) -> str:
    timelines = [run.trials[fault].timeline for run in (report.baseline, report.kevlar) if fault in run.trials]
    if not timelines or not can_plot():
        return ""
    from sglang_kevlar.verify.load import plots

    plots.comparison(timelines, _TARGET, "").savefig(image := io.BytesIO(), format="png", dpi=130)
    source = f"data:image/png;base64,{base64.b64encode(image.getvalue()).decode()}"
    return f'<img alt="Latencies, throughput and failed requests around the {fault}" src="{source}">'
