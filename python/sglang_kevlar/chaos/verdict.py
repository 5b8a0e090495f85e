"""Judges whether the demands of a scenario were met. What cannot be judged does not count as met."""

from __future__ import annotations

import glob
import os
import re
import statistics
from array import array
from collections import Counter
from collections.abc import Callable
from typing import Any, Literal

import msgspec
import psutil

from sglang_kevlar.chaos.responses import BROKEN, Answer
from sglang_kevlar.chaos.scenario import Checks
from sglang_kevlar.runtime.processes.process import ProcessId

#: How many wrong answers are reported one by one. Further ones are only counted.
TOLD = 1000
#: How many samples of a process's size are kept. When there are more, every second one is dropped.
SAMPLES = 4096
#: seconds for which a process has to be watched before we judge its growth
WARM = 60.0
#: How many durations are kept for percentiles. When there are more, every second one is dropped.
DURATIONS = 200_000


class Finding(msgspec.Struct, frozen=True):
    """The result of one check. ``held`` is None if it cannot be judged; then ``note`` says why."""

    check: str
    demanded: str
    found: str
    held: bool | None
    note: str = ""


class Durations:
    """Collects durations in seconds, and drops some when there are many. The longest one always counts."""

    def __init__(self) -> None:
        self._seconds = array("d")
        self._step = 1
        self.count = 0
        self.longest = 0.0

    def add(self, seconds: float) -> None:
        self.longest = max(self.longest, seconds)
        if self.count % self._step == 0:
            self._seconds.append(seconds)
            if len(self._seconds) >= DURATIONS:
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
    """Counts the answers, and reports those that are wrong."""

    def __init__(self, record: Callable[..., None]) -> None:
        self._record = record
        self._told = 0
        self.ends: Counter[str] = Counter()
        self.tokens = 0
        self.redirects = 0
        #: requests that may have been moved without their client learning of it
        self.unmarked = 0
        self.moved = 0
        self.stalls = Durations()
        self.moved_stalls = Durations()
        self.first_tokens = Durations()

    def add(self, answer: Answer) -> None:
        self.ends[answer.end] += 1
        self.tokens += len(answer.output)
        self.redirects += answer.redirects
        self.moved += answer.redirects > 0
        self.unmarked += answer.end not in ("complete", "tie")
        if answer.streamed and answer.first_token is not None:
            (self.moved_stalls if answer.redirects else self.stalls).add(answer.stall)
            self.first_tokens.add(answer.first_token - answer.started)
        if answer.end not in ("complete", "left", "frontend") and self._told < TOLD:
            self._told += 1
            self._record(
                "answer",
                end=answer.end,
                detail=answer.detail,
                prompt=answer.prompt,
                asked=answer.asked,
                got=len(answer.output),
                redirects=answer.redirects,
                seconds=round(answer.ended - answer.started, 3),
            )

    @property
    def longest_stall(self) -> float:
        return max(self.stalls.longest, self.moved_stalls.longest)


class Growth:
    """Resident memory and open files of processes that should not grow, sampled now and then."""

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
        if len(samples) >= SAMPLES:
            del samples[::2]

    def largest(self, what: Literal[1, 2]) -> tuple[str, float] | None:
        """Name of the process and what it has gained since a quarter of its time; ``what``: 1 bytes, 2 files.

        None when none was watched long enough.
        """
        grown = [
            (samples[-1][what] - samples[len(samples) // 4][what], name)
            for (name, _), samples in self._samples.items()
            if samples[-1][0] - samples[0][0] >= WARM
        ]
        if not grown:
            return None
        gain, name = max(grown)
        return name, gain


def stale_shared_memory(launch_id: str, epochs: dict[int, int]) -> list[str]:
    """Names of the files in /dev/shm that belong to older epochs than these."""
    stale = []
    for path in glob.glob(f"/dev/shm/*kevlar-{launch_id}-g*"):
        found = re.search(r"-g(\d+)e(\d+)(?!\d)", path)
        if found is not None and int(found[2]) < epochs.get(int(found[1]), 0):
            stale.append(os.path.basename(path))
    return stale


class Evidence(msgspec.Struct, kw_only=True):
    """What the verdict needs to know besides the answers."""

    growth: Growth
    #: whether there were reference answers
    compared: bool
    failovers: int
    #: how many moves the server has counted
    redirected: int
    #: why the server may have missed some; empty if it has not
    uncounted: str
    #: seconds from the last fault until all groups were ready; None if they were not when we stopped waiting
    ready_after: float | None
    #: None: this was not checked, because not all groups were ready
    stale: list[str] | None
    #: why no more faults could be done; empty if they could
    stuck: str
    #: whether the run was ended early, so that what is missing might still have come
    stopped: bool = False


def judge(checks: Checks, tally: Tally, evidence: Evidence) -> list[Finding]:
    """Judge each demand."""
    findings = [_answers(checks, tally, evidence)]

    def at_most(check: str, bound: float | None, found: float, unit: str = "") -> None:
        if bound is not None:
            findings.append(Finding(check, f"at most {bound:g}{unit}", f"{found:g}{unit}", found <= bound))

    at_most("refused", checks.refused, tally.ends["refused"])
    at_most("stall_ms", checks.stall_ms, round(tally.longest_stall * 1e3, 1), " ms")
    if checks.ready_within is not None:
        after = evidence.ready_after
        found = "not ready" if after is None else f"{after:.1f} s"
        demanded = f"within {checks.ready_within:g} s"
        if after is None:
            findings.append(_missing("ready_within", demanded, found, evidence))
        else:
            findings.append(Finding("ready_within", demanded, found, after <= checks.ready_within))
    if checks.redirects_marked:
        findings.append(_marked(tally, evidence))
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
    if checks.failovers_at_least is not None:
        demanded, count = f"at least {checks.failovers_at_least}", str(evidence.failovers)
        if evidence.failovers < checks.failovers_at_least:
            findings.append(_missing("failovers_at_least", demanded, count, evidence))
        else:
            findings.append(Finding("failovers_at_least", demanded, count, True))
    at_most("failovers_at_most", checks.failovers_at_most, evidence.failovers)
    if evidence.stuck:
        findings.append(Finding("faults", "until the end", "they stopped", False, evidence.stuck))
    return findings


def _missing(check: str, demanded: str, found: str, evidence: Evidence) -> Finding:
    """Something did not happen that had to."""
    if evidence.stopped:
        return Finding(check, demanded, found, None, "the run was stopped")
    return Finding(check, demanded, found, False)


def _answers(checks: Checks, tally: Tally, evidence: Evidence) -> Finding:
    total = sum(tally.ends.values())
    bad = {end: tally.ends[end] for end in (*BROKEN, "changed") if tally.ends[end]}
    found = f"{total} requests, {tally.moved} of them moved"
    if checks.answers == "any":
        return Finding("answers", "any", found, True)
    if total == tally.ends["left"] + tally.ends["frontend"] + tally.ends["refused"]:
        return Finding("answers", checks.answers, found, None, "no request ran to its end")
    if checks.answers == "exact" and not evidence.compared:
        return Finding("answers", "exact", found, None, "there is nothing to compare them with")
    note = ", ".join(f"{count} {end}" for end, count in bad.items())
    return Finding("answers", checks.answers, found, not bad, note)


def _marked(tally: Tally, evidence: Evidence) -> Finding:
    demanded, found = f"{evidence.redirected} redirects", f"{tally.redirects} marked"
    if evidence.uncounted:
        return Finding("redirects_marked", demanded, found, None, evidence.uncounted)
    # A client that left, or whose request was refused, may not have learned that its request was moved.
    missing = evidence.redirected - tally.redirects
    note = f"{tally.unmarked} requests may not have been told" if missing else ""
    return Finding("redirects_marked", demanded, found, 0 <= missing <= tally.unmarked, note)


def _growth(check: str, largest: tuple[str, float] | None, bound: float, unit: int, name: str) -> Finding:
    demanded = f"at most {bound:g}{name}"
    if largest is None:
        return Finding(check, demanded, "", None, f"no process was watched for {WARM:g} s")
    process, gain = largest
    return Finding(check, demanded, f"{gain / unit:.1f}{name}", gain / unit <= bound, process)


def outcome(findings: list[Finding]) -> str:
    """The outcome of all checks: ``held``, ``violated``, or ``not judged``."""
    if any(finding.held is False for finding in findings):
        return "violated"
    return "held" if all(finding.held for finding in findings) else "not judged"


def as_json(findings: list[Finding]) -> list[dict[str, Any]]:
    return [msgspec.structs.asdict(finding) for finding in findings]
