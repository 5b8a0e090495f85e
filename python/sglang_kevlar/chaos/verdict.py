"""Evaluates the checks of a scenario. A check that cannot be judged does not count as passed."""

from __future__ import annotations

import glob
import os
import re
import statistics
from array import array
from collections import Counter
from collections.abc import Callable
from typing import Literal

import msgspec
import psutil

from sglang_kevlar.chaos.responses import BROKEN, RequestResult, describe_ends
from sglang_kevlar.chaos.scenario import Checks
from sglang_kevlar.runtime.processes.linux import ProcessId

#: Bad responses beyond this number are only counted, not recorded individually.
MAX_RECORDED_RESPONSES = 1000
#: Limit on the resource samples of one process. At the limit, every second sample is dropped.
MAX_SAMPLES = 4096
#: A process must be observed for this long before its growth is judged.
MIN_OBSERVATION_S = 60.0
#: Limit on the durations stored for percentiles. At the limit, every second duration is dropped.
MAX_DURATIONS = 200_000


class Finding(msgspec.Struct, frozen=True):
    """The result of one check. ``held`` is None if it cannot be judged; then ``note`` says why."""

    check: str
    demanded: str
    found: str
    held: bool | None
    note: str = ""


class Durations:
    """Collects durations in seconds, downsampling when there are many. The maximum is always exact."""

    def __init__(self) -> None:
        self._seconds = array("d")
        self._step = 1
        self.count = 0
        self.longest = 0.0

    def add(self, seconds: float) -> None:
        self.longest = max(self.longest, seconds)
        if self.count % self._step == 0:
            self._seconds.append(seconds)
            if len(self._seconds) >= MAX_DURATIONS:
                self._seconds = self._seconds[::2]
                self._step *= 2
        self.count += 1

    def summary(self) -> dict[str, float] | None:
        """Count, median, 99th percentile and maximum, in milliseconds."""
        if not self._seconds:
            return None
        ordered = sorted(self._seconds)
        p99 = ordered[min(len(ordered) - 1, int(len(ordered) * 0.99))]
        shown = {"p50": statistics.median(ordered), "p99": p99, "max": self.longest}
        return {"count": self.count} | {name: round(seconds * 1e3, 1) for name, seconds in shown.items()}


class Tally:
    """Aggregates the results of requests, and records the bad ones in the timeline."""

    def __init__(self, record: Callable[..., None]) -> None:
        self._record = record
        self._recorded = 0
        self.ends: Counter[str] = Counter()
        self.tokens = 0
        self.redirects = 0
        #: requests that ended early or abnormally, so that their client may have missed a migration
        self.unmarked = 0
        self.moved = 0
        self.stalls = Durations()
        self.moved_stalls = Durations()
        self.first_tokens = Durations()

    def add(self, result: RequestResult) -> None:
        self.ends[result.end] += 1
        self.tokens += len(result.output)
        self.redirects += result.redirects
        self.moved += result.redirects > 0
        self.unmarked += result.end not in ("complete", "tie")
        if result.streamed and result.first_token is not None:
            (self.moved_stalls if result.redirects else self.stalls).add(result.stall)
            self.first_tokens.add(result.first_token - result.started)
        if result.end not in ("complete", "left", "frontend") and self._recorded < MAX_RECORDED_RESPONSES:
            self._recorded += 1
            self._record(
                "answer",
                end=result.end,
                detail=result.detail,
                prompt=result.prompt,
                asked=result.asked,
                got=len(result.output),
                redirects=result.redirects,
                seconds=round(result.ended - result.started, 3),
            )

    @property
    def longest_stall(self) -> float:
        return max(self.stalls.longest, self.moved_stalls.longest)


class Growth:
    """Periodic samples of the resident memory and open files of processes, to detect leaks."""

    def __init__(self) -> None:
        self._samples: dict[tuple[str, ProcessId], list[tuple[float, int, int]]] = {}

    def sample(self, now: float, name: str, process: ProcessId) -> None:
        try:
            measured = psutil.Process(process.pid)
            resident, files = measured.memory_info().rss, measured.num_fds()
        except psutil.Error:
            return
        samples = self._samples.setdefault((name, process), [])
        samples.append((now, resident, files))
        if len(samples) >= MAX_SAMPLES:
            del samples[::2]

    def largest(self, column: Literal[1, 2]) -> tuple[float, str] | None:
        """Return the largest growth of a process after the first quarter of its samples, and that process's name.

        ``column``: 1 for bytes, 2 for open files. Returns None if no process was observed for long enough.
        """
        grown = [
            (samples[-1][column] - samples[len(samples) // 4][column], name)
            for (name, _), samples in self._samples.items()
            if samples[-1][0] - samples[0][0] >= MIN_OBSERVATION_S
        ]
        return max(grown, default=None)


def stale_shared_memory(launch_id: str, epochs: dict[int, int]) -> list[str]:
    """Names of the files in /dev/shm that belong to older epochs than these."""
    stale = []
    for path in glob.glob(f"/dev/shm/*kevlar-{launch_id}-g*"):
        found = re.search(r"-g(\d+)e(\d+)(?!\d)", path)
        if found is not None and int(found[2]) < epochs.get(int(found[1]), 0):
            stale.append(os.path.basename(path))
    return stale


class Evidence(msgspec.Struct, kw_only=True):
    """The inputs of the verdict other than the responses."""

    growth: Growth
    #: whether there were baselines to compare with
    compared: bool
    #: how two failure-free runs differed; empty if they agreed
    disagreement: str = ""
    failovers: int
    #: number of migrations that the server counted
    redirected: int
    #: why that count may be incomplete; empty if it is complete
    uncounted: str
    #: seconds from the last fault until all groups were ready; None if the wait ended first
    ready_after: float | None
    #: None: this was not checked, because not all groups were ready
    stale: list[str] | None
    #: why fault injection had to stop; empty if it did not
    stuck: str
    #: whether the run was interrupted, so that a missing event might still have happened
    stopped: bool = False
    #: silent corruptions that the server's audits have found and repaired
    repairs: int = 0


def judge(checks: Checks, tally: Tally, evidence: Evidence) -> list[Finding]:
    """Evaluate each check."""
    findings = [_check_responses(checks, tally, evidence)]

    def at_most(check: str, bound: float | None, found: float, unit: str = "") -> None:
        if bound is not None:
            findings.append(Finding(check, f"at most {bound:g}{unit}", f"{found:g}{unit}", found <= bound))

    def at_least(check: str, bound: int | None, found: int) -> None:
        if bound is not None:
            findings.append(_required(check, f"at least {bound}", str(found), found >= bound, evidence))

    at_most("refused", checks.refused, tally.ends["refused"])
    at_most("stall_ms", checks.stall_ms, round(tally.longest_stall * 1e3, 1), " ms")
    if checks.ready_within is not None:
        after = evidence.ready_after
        demanded = f"within {checks.ready_within:g} s"
        if after is None:
            findings.append(_required("ready_within", demanded, "not ready", False, evidence))
        else:
            findings.append(Finding("ready_within", demanded, f"{after:.1f} s", after <= checks.ready_within))
    if checks.redirects_marked:
        findings.append(_check_redirects_marked(tally, evidence))
    if checks.growth_mb is not None:
        findings.append(_growth("growth_mb", evidence.growth.largest(1), checks.growth_mb, 1 << 20, " MiB"))
    if checks.growth_files is not None:
        findings.append(_growth("growth_files", evidence.growth.largest(2), checks.growth_files, 1, ""))
    if checks.stale_shm is not None:
        if evidence.stale is None:
            note = "not all groups were ready at the end"
            findings.append(Finding("stale_shm", f"at most {checks.stale_shm}", "", None, note))
        else:
            held = len(evidence.stale) <= checks.stale_shm
            note = " ".join(evidence.stale[:8])
            findings.append(Finding("stale_shm", f"at most {checks.stale_shm}", str(len(evidence.stale)), held, note))
    at_least("failovers_at_least", checks.failovers_at_least, evidence.failovers)
    at_least("repairs_at_least", checks.repairs_at_least, evidence.repairs)
    at_most("failovers_at_most", checks.failovers_at_most, evidence.failovers)
    if evidence.stuck:
        findings.append(Finding("faults", "injected until the end", "stopped early", False, evidence.stuck))
    return findings


def _required(check: str, demanded: str, found: str, happened: bool, evidence: Evidence) -> Finding:
    """Return the finding for a required event. In an interrupted run, it might still have happened."""
    if evidence.stopped and not happened:
        return Finding(check, demanded, found, None, "the run was stopped")
    return Finding(check, demanded, found, happened)


def _check_responses(checks: Checks, tally: Tally, evidence: Evidence) -> Finding:
    total = sum(tally.ends.values())
    bad: dict[str, int] = {end: tally.ends[end] for end in (*BROKEN, "changed") if tally.ends[end]}
    found = f"{total} requests, {tally.moved} of them migrated"
    if checks.answers == "any":
        return Finding("answers", "any", found, True)
    if total == tally.ends["left"] + tally.ends["frontend"] + tally.ends["refused"]:
        return Finding("answers", checks.answers, found, None, "no request ran to completion")
    note = describe_ends(bad)
    if evidence.disagreement:
        why = f"not exact, because two failure-free runs disagree: {evidence.disagreement}"
        return Finding("answers", "whole", found, not bad, note or why)
    if checks.answers == "exact" and not evidence.compared:
        return Finding("answers", "exact", found, None, "there are no baselines to compare with")
    return Finding("answers", checks.answers, found, not bad, note)


def _check_redirects_marked(tally: Tally, evidence: Evidence) -> Finding:
    demanded, found = f"{evidence.redirected} migrations", f"{tally.redirects} reported to clients"
    if evidence.uncounted:
        return Finding("redirects_marked", demanded, found, None, evidence.uncounted)
    # A client that disconnected or got an error may have missed the migration of its request.
    missing = evidence.redirected - tally.redirects
    note = f"{tally.unmarked} requests ended before a migration could be reported" if missing else ""
    return Finding("redirects_marked", demanded, found, 0 <= missing <= tally.unmarked, note)


def _growth(check: str, largest: tuple[float, str] | None, bound: float, unit: int, name: str) -> Finding:
    demanded = f"at most {bound:g}{name}"
    if largest is None:
        return Finding(check, demanded, "", None, f"no process was observed for {MIN_OBSERVATION_S:g} s")
    gain, process = largest
    return Finding(check, demanded, f"{gain / unit:.1f}{name}", gain / unit <= bound, process)


def outcome(findings: list[Finding]) -> str:
    """The outcome of all checks: ``held``, ``violated``, or ``not judged``."""
    if any(finding.held is False for finding in findings):
        return "violated"
    return "held" if all(finding.held for finding in findings) else "not judged"
