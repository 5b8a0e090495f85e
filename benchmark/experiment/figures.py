"""The statistics of the paper's experiment, computed from the clients' records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field

import numpy as np

from sglang_kevlar.verify.load.driver import Kill
from sglang_kevlar.verify.load.retrying_client import RequestRecord
from stream_timing import longest_wait

#: The window of the rolling curves.
WINDOW_S = 5.0


@dataclass
class Run:
    """One system at one rate, with at most one kill. Times are seconds since the load began."""

    system: str
    rate: float
    #: None in a failure-free run.
    killed_at: float | None
    #: From the kill to its detection. None if the system does not report it.
    detected_after: float | None
    #: From the kill until the killed replica was ready again. None if it did not recover.
    whole_after: float | None
    arrived: list[float] = field(default_factory=list)
    #: From each request's arrival to its first and its last token. None if that token never came.
    ttft: list[float | None] = field(default_factory=list)
    latency: list[float | None] = field(default_factory=list)
    #: The time per output token of each successful attempt.
    tpot: list[float] = field(default_factory=list)
    #: For each request that the kill interrupted: the longest wait for a new token after the kill.
    stalled: list[float | None] = field(default_factory=list)
    #: Failed attempts, by how they ended.
    failures: dict[str, int] = field(default_factory=dict)
    changed: int = 0
    #: The arrival of every token.
    tokens: list[float] = field(default_factory=list)

    def to_json(self) -> dict[str, object]:
        return asdict(self)


def collect(
    system: str,
    rate: float,
    records: Sequence[RequestRecord],
    reference: Sequence[list[int]],
    begin: float,
    kill: Kill | None,
) -> Run:
    run = Run(system, rate, None, None, None)
    if kill is not None:
        run.killed_at, run.detected_after = kill.at - begin, kill.detected_after
        run.whole_after = kill.recovered_after
    failures: Counter[str] = Counter()
    for record in records:
        failures.update(record.failures)
        run.arrived.append(record.arrived - begin)
        first = record.first_token
        run.ttft.append(None if first is None else first - record.arrived)
        run.latency.append(None if record.finished is None else record.finished - record.arrived)
        run.tokens += [at - begin for at in record.token_times()]
        if record.finished is None:
            failures["never completed"] += 1
            continue
        last = record.attempts[-1]
        if len(record.tokens) > 1:
            run.tpot.append((last.times[-1] - last.times[0]) / (len(record.tokens) - 1))
        run.changed += record.tokens != reference[record.number]
    if kill is not None:
        run.stalled = [longest_wait(record, kill.at) for record in records if _was_interrupted(record, kill.at)]
    run.failures = dict(failures)
    run.tokens.sort()
    return run


def _was_interrupted(record: RequestRecord, killed_at: float) -> bool:
    was_in_flight = record.arrived <= killed_at and (record.finished is None or record.finished > killed_at)
    meta_info = record.attempts[-1].meta_info if record.tokens else {}
    return was_in_flight and (meta_info.get("kevlar", {}).get("redirects", 0) > 0 or len(record.attempts) > 1)


def mean_p99(values: Sequence[float | None]) -> tuple[float, float]:
    """A missing value counts as infinite."""
    known = [np.inf if value is None else value for value in values]
    if not known:
        return float("nan"), float("nan")
    return float(np.mean(known)), float(np.percentile(known, 99, method="higher"))


def rolling_ttft(run: Run, step: float = 0.5) -> tuple[np.ndarray, np.ndarray]:
    """The mean TTFT of the requests that arrived in the preceding `WINDOW_S`. NaN where no request arrived."""
    arrived = np.array(run.arrived)
    ttft = np.array([np.nan if value is None else value for value in run.ttft])
    at = np.arange(WINDOW_S, arrived.max() if len(arrived) else WINDOW_S, step)
    known = ~np.isnan(ttft)
    inside = [known & (arrived > when - WINDOW_S) & (arrived <= when) for when in at]
    return at, np.array([ttft[some].mean() if some.any() else np.nan for some in inside])


def throughput(run: Run, bin_seconds: float = 1.0) -> tuple[np.ndarray, np.ndarray]:
    """Tokens per second that clients received, including the tokens that a retry sent again."""
    edges = np.arange(0, (run.tokens[-1] if run.tokens else 0) + bin_seconds, bin_seconds)
    counts, _ = np.histogram(run.tokens, edges)
    return edges[:-1] + bin_seconds / 2, counts / bin_seconds
