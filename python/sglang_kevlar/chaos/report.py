"""The output of a run: every event in a timeline file, selected events on stdout, and the verdict at the end."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from sglang_kevlar.chaos.responses import describe_ends
from sglang_kevlar.chaos.verdict import Finding

TIMELINE = "timeline.jsonl"
VERDICT = "verdict.json"
#: the events that are printed while the scenario runs, as templates for their values
_SENTENCES = {
    "fault": "injecting the fault '{do}' into {process} (pid {pid})",
    "missed": "a fault could not be injected: {reason}",
    "no bite": "worker group {group} is still serving after the fault in {process}",
    "stuck": "no more faults can be injected: {reason}",
    "failover": "worker group {group} failed ({cause}); its requests fail over",
    "answer": "a request did not complete correctly: {detail} (prompt {prompt}, {got} of {asked} tokens)",
    "unreachable": "{reason}",
    "reachable": "the server is reachable again",
    "new frontend": "the frontend has restarted",
    "frames": "KV replication frames that were corrupted in worker group {group}: {harmed}",
}
#: faults that have a sentence of their own
_FAULT_SENTENCES = {"kill": "killing {process} (pid {pid}) with SIGKILL", "memory": "leaving {leave} GiB of RAM free"}
RESULT_LABELS = {True: "passed", False: "FAILED", None: "inconclusive"}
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
        if event in _SENTENCES and values.get("end") != "tie":
            own_sentence = _FAULT_SENTENCES.get(values["do"]) if event == "fault" else None
            self.say((own_sentence or _SENTENCES[event]).format(**values))

    def say(self, text: str) -> None:
        """Print a line, prefixed with the elapsed time."""
        print(f"[{time.monotonic() - self._began:8.1f} s] {text}", flush=True)

    def finish(self, result: dict[str, Any], findings: list[Finding]) -> None:
        """Write the verdict as JSON beside the timeline, and print it as a table."""
        (self._directory / VERDICT).write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")
        rows = [(each.check, each.demanded, each.found, RESULT_LABELS[each.held], each.note) for each in findings]
        print("", *aligned([("check", "expected", "found", "result", ""), *rows]), sep="\n")
        ends = describe_ends(result["requests"])
        faults = ", ".join(f"{count} {fault}" for fault, count in result["faults"].items())
        print(f"\nfaults: {faults or 'none'}; failovers: {result['failovers']['count']}\nrequests: {ends or 'none'}")
        if stalls := result["stall_ms_moved"]:
            print(f"streams that failed over: {stalls['count']}; their longest stall: {stalls['max'] / 1e3:.2f} s")
        print(f"seed {result['seed']}; details in {self._directory / TIMELINE} and {VERDICT}")
        print(_conclusion(findings), flush=True)


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """The lines of a table."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def _conclusion(findings: list[Finding]) -> str:
    if violated := [finding.check for finding in findings if finding.held is False]:
        return f"FAILED: these checks failed: {', '.join(violated)}"
    if unjudged := [finding.check for finding in findings if finding.held is None]:
        return f"INCONCLUSIVE: these checks could not be evaluated: {', '.join(unjudged)}"
    demanded = next(finding.demanded for finding in findings if finding.check == "answers")
    return "PASSED: all checks passed" + _RESPONSE_CONCLUSIONS.get(demanded, "")
