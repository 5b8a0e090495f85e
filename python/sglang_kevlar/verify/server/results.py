"""What a run has found: the schema of ``report.json``.

People attach reports to issues. So no field holds text from a server, which could name a host or a path.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import Any

import msgspec

from sglang_kevlar.chaos.verdict import Finding
from sglang_kevlar.verify.load.timeline import SystemResult

FORMAT_VERSION = 1


class Load(msgspec.Struct, kw_only=True):
    input_len: int
    output_len: int
    #: requests at a time in a failure-free round, on all replicas together
    batch: int
    #: for how long requests arrive around each fault
    duration_s: float
    #: These two follow from unmodified SGLang's speed, and are 0 until that is measured.
    rounds: int = 0
    requests_per_s: float = 0.0


class Round(msgspec.Struct):
    """One failure-free batch. Latencies are means, unless their name says otherwise."""

    tokens_per_s: float
    ttft_ms: float
    #: Includes other requests' prefills after the first token, so a first token that comes sooner raises it.
    itl_ms: float
    #: These two are 0 in a report that lacks them.
    median_itl_ms: float = 0.0
    e2e_latency_ms: float = 0.0

    @classmethod
    def from_token_times(cls, times: Sequence[Sequence[float]]) -> Round:
        """``times``: for each request, the seconds from the start of the batch to each of its tokens."""
        itls = [later - earlier for each in times for earlier, later in pairwise(each)]
        return cls(
            tokens_per_s=sum(map(len, times)) / max(each[-1] for each in times),
            ttft_ms=1e3 * fmean(each[0] for each in times),
            itl_ms=1e3 * fmean(itls),
            median_itl_ms=1e3 * median(itls),
            e2e_latency_ms=1e3 * fmean(each[-1] for each in times),
        )


class Failover(msgspec.Struct, kw_only=True):
    """What only SGLang-Kevlar reports about a fault."""

    migrated: int
    reused_tokens: int
    recomputed_tokens: int
    #: the largest `scoring.deviation` of the migrated responses, and of responses after the recovery
    deviation: float
    #: files of the failed epoch that are still in /dev/shm
    stale_shm: int
    #: the method and the reason of `core.recovery.Recovery`; empty if the server has not said
    recovery: str = ""
    why_no_faster: str = ""


class Trial(msgspec.Struct, kw_only=True):
    """Load through one fault."""

    requests: int
    #: requests that a client without retries would have lost, by how they ended
    lost: dict[str, int]
    #: the longest wait for a new token, over all attempts of a request that was in flight at the fault
    stall_s: float
    #: None if the replica did not come back
    restart_s: float | None
    #: what has appeared in /dev/shm since the start or the last fault, and belongs to no process
    shm_files: int
    shm_bytes: int
    timeline: SystemResult
    failover: Failover | None = None

    def describe_shm(self) -> str:
        """One wording for all tables. Another program of the host may have left some of the files."""
        ours = self.failover.stale_shm if self.failover else 0
        text = f"{max(ours, self.shm_files)} left"
        owner = f", {ours or 'none'} of them from SGLang-Kevlar" if self.failover else ""
        return f"{text} ({self.shm_bytes / 2**20:.1f} MiB){owner}" if self.shm_files else text


class Feature(msgspec.Struct):
    group: int
    feature: str
    state: str
    cause: str


class Audit(msgspec.Struct):
    group: int
    kind: str
    result: str
    difference: float | None = None
    threshold: float | None = None


class Run(msgspec.Struct):
    """One system from its start to its stop."""

    name: str
    start_s: float | None = None
    rounds: list[Round] = []
    #: by fault: "kill", "hang", and for SGLang-Kevlar also "exception"
    trials: dict[str, Trial] = {}
    features: list[Feature] = []
    audits: list[Audit] = []
    #: of a faster recovery: the flags that were in effect
    methods: list[str] = []
    #: the step at which the run ended with an error; empty if it did not
    failed_at: str = ""


class Report(msgspec.Struct, kw_only=True):
    version: int = FORMAT_VERSION
    #: "held", "violated" or "not judged"
    verdict: str = ""
    checks: list[Finding] = []
    #: the date, versions, hardware, model and flags
    setup: dict[str, Any]
    load: Load
    #: how two failure-free runs of unmodified SGLang differed; empty if they agreed
    disagreement: str = ""
    #: the largest `scoring.deviation` of its failure-free responses
    healthy_deviation: float = 0.0
    #: a start of SGLang before all others, with the download and the compilation; None if there was none
    first_start_s: float | None = None
    baseline: Run = msgspec.field(default_factory=lambda: Run("SGLang"))
    kevlar: Run = msgspec.field(default_factory=lambda: Run("SGLang-Kevlar"))
    #: named by their flags
    recoveries: list[Run] = []
    #: by those names: why the recovery has not passed; empty if it has
    recovery_problems: dict[str, str] = {}
