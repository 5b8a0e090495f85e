"""What the clients saw around a fault, computed from their records."""

from __future__ import annotations

import itertools
from dataclasses import dataclass

import numpy as np

from sglang_kevlar.verify.load.driver import LoadResult
from sglang_kevlar.verify.load.retrying_client import RequestRecord


@dataclass(frozen=True)
class LatencyTarget:
    ttft_s: float
    #: No single gap between two tokens may be longer. A mean would hide a stall in a long response.
    itl_s: float


@dataclass(frozen=True)
class RequestTimeline:
    """What one client saw, over all its attempts. Times are seconds relative to the kill."""

    arrived: float
    #: The first arrival of each output token. A retry's tokens count only beyond those that the client has.
    tokens: list[float]
    #: How each failed attempt ended.
    failures: list[str]
    #: When the first attempt failed. None if it did not.
    failed: float | None
    is_complete: bool
    #: Of the attempt that completed; 0 without one.
    prompt_tokens: int = 0
    cached_tokens: int = 0

    @property
    def ttft(self) -> float | None:
        return self.tokens[0] - self.arrived if self.tokens else None

    @property
    def itls(self) -> list[float]:
        return [end - begin for begin, end in itertools.pairwise(self.tokens)]

    def missed_at(self, target: LatencyTarget) -> float | None:
        """When the first token that came too late, or never came, was due. None if the request met the target."""
        due = self.arrived + target.ttft_s
        for when in self.tokens:
            if when > due:
                return due
            due = when + target.itl_s
        return None if self.is_complete else due


@dataclass(frozen=True)
class SystemResult:
    """One system's run. Times are seconds relative to the kill."""

    name: str
    began: float
    #: None if the killed replica was not ready again by the end of the run.
    recovered: float | None
    requests: list[RequestTimeline]
    #: The tokens that arrived while the replica was out, including those that a retry sent again.
    outage_tokens: int = 0

    def token_times(self) -> list[float]:
        return [when for request in self.requests for when in request.tokens]


def summarize(name: str, load: LoadResult) -> SystemResult:
    assert load.kill is not None
    requests = [_timeline(record, load.kill.at) for record in load.records]
    back_at = load.kill.at + (load.kill.recovered_after or 0.0)
    outage_tokens = sum(load.kill.at < when <= back_at for record in load.records for when in record.token_times())
    return SystemResult(name, load.began - load.kill.at, load.kill.recovered_after, requests, outage_tokens)


def _timeline(record: RequestRecord, killed_at: float) -> RequestTimeline:
    is_complete = record.finished is not None
    meta_info = record.attempts[-1].meta_info if is_complete else {}
    return RequestTimeline(
        arrived=record.arrived - killed_at,
        tokens=[when - killed_at for when in record.new_token_times()],
        failures=record.failures,
        failed=None if record.failed is None else record.failed - killed_at,
        is_complete=is_complete,
        prompt_tokens=meta_info.get("prompt_tokens", 0),
        cached_tokens=meta_info.get("cached_tokens", 0),
    )


def throughput_over_time(result: SystemResult, bin_s: float) -> tuple[np.ndarray, np.ndarray]:
    """The edges of the bins, one of which is the kill, and the output tokens per second in each bin."""
    tokens = result.token_times()
    edges = np.arange(np.floor(result.began / bin_s), np.floor(max([0.0, *tokens]) / bin_s) + 2) * bin_s
    return edges, np.histogram(tokens, edges)[0] / bin_s
