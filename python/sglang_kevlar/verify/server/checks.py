"""Judges a report. Times are reported and not judged, because only the operator knows what is fast enough."""

from __future__ import annotations

from sglang_kevlar.chaos.repeatability import FLOAT32_ROUNDING
from sglang_kevlar.chaos.verdict import Finding, outcome
from sglang_kevlar.verify.server.results import Report, Run, Trial

#: A response may deviate by this multiple of what failure-free responses did.
HEALTHY_MULTIPLE = 3.0
#: In nats. Few responses are scored, so their maximum may miss a rare rounding event, such as another choice of expert.
MIN_TOLERANCE = 1.0
#: With a larger tolerance, wrong KV could pass.
MAX_TOLERANCE = 6.0
#: a feature that is off for one of these causes has failed
_FAILURE_CAUSES = ("self-check", "crash", "other groups", "safe mode")


def is_repeatable(report: Report) -> bool:
    return not report.disagreement and report.healthy_deviation <= FLOAT32_ROUNDING


def judge(report: Report) -> None:
    """Fill in the verdict. A faster recovery that fails does not change it."""
    report.checks = _check_run(report, report.kevlar)
    report.verdict = outcome(report.checks)
    report.recovery_problems = {run.name: _problem_of_recovery(report, run) for run in report.recoveries}


def describe_problems(findings: list[Finding]) -> str:
    return "; ".join(f"{each.check}: {each.found}" for each in findings if not each.held)


def _problem_of_recovery(report: Report, run: Run) -> str:
    if problems := describe_problems(_check_run(report, run)):
        return problems
    unused = [flag for flag in run.name.split()[::2] if flag not in run.methods]
    return f"{unused[0]} had no effect; the log says why" if unused else ""


def _check_run(report: Report, run: Run) -> list[Finding]:
    findings = [each for fault, trial in run.trials.items() for each in _check_trial(report, fault, trial)]
    if run.features:
        failed = sorted(
            {f"{each.feature} is off ({each.cause})" for each in run.features if each.cause in _FAILURE_CAUSES}
        )
        findings.append(Finding("optional features", "none fails", ", ".join(failed) or "none failed", not failed))
    if judged := [audit for audit in run.audits if audit.result != "inconclusive"]:
        corrupt = sum(audit.result == "corrupt" for audit in judged)
        findings.append(Finding("audits", "no corruption", f"{corrupt} of {len(judged)} found corruption", not corrupt))
    if run.failed_at:
        findings.append(Finding("server", "no error", f"error while {run.failed_at}", False))
    return findings


def _check_trial(report: Report, fault: str, trial: Trial) -> list[Finding]:
    lost = f"{sum(trial.lost.values())} of {trial.requests} lost"
    how = ", ".join(f"{count} {end}" for end, count in trial.lost.items())
    back = "did not restart" if trial.restart_s is None else f"ready after {trial.restart_s:.1f} s"
    findings = [
        Finding(f"requests at the {fault}", "none lost", lost + (how and f" ({how})"), not trial.lost),
        Finding(f"replica after the {fault}", "restarts", back, trial.restart_s is not None),
    ]
    if (failover := trial.failover) is None:
        return findings
    demanded, tolerance = "exact", FLOAT32_ROUNDING
    if not is_repeatable(report):
        tolerance = max(MIN_TOLERANCE, HEALTHY_MULTIPLE * report.healthy_deviation)
        demanded = f"within {tolerance:.2g} nats"
    found = f"{failover.migrated} resumed, logprobs off by {failover.deviation:.2g} nats"
    # An exception is not repeated if it hits no request. The responses after the recovery are scored all the same.
    is_shown = failover.migrated > 0 or fault == "exception"
    held = failover.deviation <= tolerance and (True if is_shown else None)
    if held and failover.deviation > MAX_TOLERANCE:
        held, found = None, f"{found}, which this model's rounding may explain"
    return [
        *findings,
        Finding(f"output after the {fault}", demanded, found, held),
        Finding(f"/dev/shm after the {fault}", "no leaked file", trial.describe_shm(), not failover.stale_shm),
    ]
