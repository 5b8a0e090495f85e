"""The output of a run: every event in a timeline file, selected events on stdout, and the verdict at the end."""

from __future__ import annotations

import json
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from sglang_kevlar.chaos.verdict import Finding

TIMELINE = "timeline.jsonl"
VERDICT = "verdict.json"
#: events that are printed while the scenario runs
_PRINTED_EVENTS = ("fault", "missed", "no bite", "stuck", "unreachable", "reachable", "new frontend", "frames")
RESULT_LABELS = {True: "held", False: "VIOLATED", None: "not judged"}
#: what a passed check of the responses shows, by what it demanded
_RESPONSE_CONCLUSIONS = {
    "exact": ", and every complete response matches a failure-free run",
    "whole": ", and no token was lost or repeated",
}


class Report:
    """Use this as a context manager, which closes the file."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._began = time.monotonic()
        (directory / VERDICT).unlink(missing_ok=True)
        self._file = (directory / TIMELINE).open("w", buffering=1)

    def __enter__(self) -> Report:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def record(self, event: str, **values: Any) -> None:
        """Append a timestamped event to the timeline."""
        seconds = time.monotonic() - self._began
        at = datetime.now(UTC).isoformat(timespec="milliseconds")
        self._file.write(json.dumps({"t": round(seconds, 3), "at": at, "event": event, **values}) + "\n")
        if sentence := _sentence(event, values):
            self.say(sentence)
        elif event in _PRINTED_EVENTS or (event == "answer" and values["end"] != "tie"):
            self.say(f"{event}: " + " ".join(f"{name}={value}" for name, value in values.items()))

    def say(self, text: str) -> None:
        """Print a line, prefixed with the elapsed time."""
        print(f"[{time.monotonic() - self._began:8.1f} s] {text}", flush=True)

    def finish(self, result: dict[str, Any], findings: list[Finding]) -> None:
        """Write the verdict as JSON beside the timeline, and print it as a table."""
        (self._directory / VERDICT).write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")
        rows = [("check", "demanded", "found", "")]
        rows += [(finding.check, finding.demanded, finding.found, RESULT_LABELS[finding.held]) for finding in findings]
        widths = [max(len(row[column]) for row in rows) for column in range(3)]
        print()
        for number, row in enumerate(rows):
            cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=False)]
            note = findings[number - 1].note if number else ""
            print("  ".join([*cells, row[3]]) + (f" ({note})" if note else ""))
        ends = ", ".join(f"{count} {end}" for end, count in result["requests"].items())
        faults = ", ".join(f"{count} {fault}" for fault, count in result["faults"].items())
        print(f"\nfaults: {faults or 'none'}; failovers: {result['failovers']['count']}\nrequests: {ends or 'none'}")
        if stalls := result["stall_ms_moved"]:
            print(f"streams that failed over: {stalls['count']}; their longest stall: {stalls['max'] / 1e3:.2f} s")
        print(f"seed {result['seed']}; details in {self._directory / TIMELINE} and {VERDICT}")
        print(f"{result['verdict']}: {_conclusion(findings)}")
        sys.stdout.flush()


def _sentence(event: str, values: dict[str, Any]) -> str:
    """The steps of a failover in words. Empty for other events."""
    if event == "fault" and values["do"] == "kill":
        return f"killing {values['process']} (pid {values['pid']}) with SIGKILL"
    if event == "failover":
        return f"worker group {values['group']} failed ({values['cause']}); its requests fail over"
    return ""


def _conclusion(findings: list[Finding]) -> str:
    if violated := [finding.check for finding in findings if finding.held is False]:
        return f"these checks failed: {', '.join(violated)}"
    if unjudged := [finding.check for finding in findings if finding.held is None]:
        return f"these checks are inconclusive: {', '.join(unjudged)}"
    demanded = next(finding.demanded for finding in findings if finding.check == "answers")
    return "all checks passed" + _RESPONSE_CONCLUSIONS.get(demanded, "")
