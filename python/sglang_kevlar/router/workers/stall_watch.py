"""Notices within seconds that an external worker has stalled (`core.stall`). `silence` gives the verdict much later.

Output is progress. So is a new load report, unless the worker owes a token and has no backlog that would explain the
wait, or decodes a stream in vain: then its scheduler runs, and its detokenizer may hang. A parser that holds output
back looks the same, so a worker has stalled only if it does not answer a probe either. Nothing here reads a clock or a
socket.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from sglang_kevlar.core.prefill_time import MIN_PREFILL_TOKENS, tail_cost
from sglang_kevlar.core.stall import (
    LONG_STALL_S,
    MIN_STALL_S,
    SLOWNESS_FACTOR,
    SLOWNESS_MEMORY_S,
    QuietTime,
    Stall,
    stall_limit_s,
)
from sglang_kevlar.core.step_times import StepCounters
from sglang_kevlar.router.workers.queue_signs import FRESH_DECODE_STEPS
from sglang_kevlar.router.workers.silence import RankLoad

#: seconds between two looks at a worker that has requests or is quiet, and at another one
LOOK_INTERVAL_S = 0.2
IDLE_LOOK_INTERVAL_S = 0.5
#: The gap between two looks counts only up to this limit, so a stalled router raises no false alarm.
MAX_LOOK_GAP_S = 1.0
#: A worker has had its probe for this long when it counts as stalled.
PROBE_S = 1.0
#: The same for a worker without a load report. Its probe is SGLang's health check, which itself takes a second.
HEALTH_PROBE_S = 1.4
#: the time of a decode step, or of a prefill that does not keep a GPU busy
STEP_S = 0.1
#: After its last output, a scheduler takes in requests for so many more steps: it launches a pass before it reads the
#: result of the one before, and steps vary.
UNSEEN_STEPS = 3
#: A prompt that is sent so much later still extends the limit, in case such a step was slow.
LATE_PROMPT_S = 0.5
#: A load report is polled so often, and an idle scheduler that sleeps writes one so often.
REPORT_INTERVAL_S = 1.0
#: The prefill of the running requests' contexts gets this multiple of its expected time. It delays every stall.
RECOMPUTE_FACTOR = 1.5


class WorkerLook(NamedTuple):
    """What the router knows of a worker at one moment."""

    #: grows with each output and each passed probe
    outputs: int
    #: the last load report of each DP rank
    loads: Sequence[RankLoad] = ()
    #: whether a request gets each token as it is generated, and has had one
    has_streams: bool = False
    #: the tokens of each request that has had no output
    prompts: Mapping[str, int] = {}
    #: whether one of those has media, whose time the tokens do not predict
    has_media: bool = False
    #: whether other clients have requests there, of any length
    is_shared: bool = False
    #: whether a probe waits for its token
    is_probed: bool = False
    #: `PrefillTime.usual_token_s`
    prefill_token_s: float = 0.0
    #: False if something else explains a silence that begins now, such as a pause
    may_stall: bool = True
    #: whether this router has requests there that run the model
    has_requests: bool = True
    #: how many requests get each token as it is generated, with those that have had none yet
    streamed: int = 0
    #: `SiblingReport.is_healthy`
    says_healthy: bool = False


class _LostOutput:
    """Whether a worker has decoded a stream since its last output. No backlog explains such a silence."""

    def __init__(self) -> None:
        self.is_seen = False
        #: the decode steps of each DP rank in the first report after which a stream was outside the queue
        self._first_steps: dict[int, float] = {}

    def on_report(self, seen: WorkerLook) -> None:
        if seen.streamed <= sum(load.num_waiting_reqs for load in seen.loads):
            self._first_steps.clear()  # the streams may all have been retracted
            return
        steps = {load.dp_rank: (load.decode_moments or [0])[0] for load in seen.loads if load.num_running_reqs}
        self._first_steps = steps | self._first_steps
        # Any rank may have the streams.
        fewest_steps = min((count - self._first_steps[rank] for rank, count in steps.items()), default=0)
        self.is_seen |= fewest_steps >= FRESH_DECODE_STEPS


class StallWatch:
    """The progress of one epoch of a worker."""

    def __init__(self, chunk_tokens: int, now: float) -> None:
        """``chunk_tokens``: the worker's --chunked-prefill-size; not positive if it prefills whole prompts."""
        self._chunk_tokens = chunk_tokens if chunk_tokens > 0 else math.inf
        self.stall: Stall | None = None
        #: the watched seconds since the last progress
        self.quiet_s = 0.0
        self._limit_s = MIN_STALL_S
        self._looked_at = now
        #: the worker takes in no request that is sent after this, if it hangs since its last progress
        self._certain_since = now
        #: The last two waits for progress. Only two long ones show that the worker is slow.
        self._gaps_s = deque([0.0], maxlen=2)
        #: the stalls that have ended by themselves
        self._false_alarms = QuietTime(SLOWNESS_MEMORY_S)
        self._has_requests = False
        #: the watched seconds for which a probe has waited
        self._probed_s = 0.0
        self._outputs = 0
        self._lost_output = _LostOutput()
        self._counters: StepCounters | None = None
        #: the mean decode step between the last two reports that have any
        self._step_s = 0.0
        self._timestamps: list[float] = []
        self._reported_at = self._prefilled_before = -math.inf
        #: when a report first found each of `WorkerLook.prompts`
        self._prompts_seen_at: dict[str, float] = {}

    @property
    def needs_probe(self) -> bool:
        """A worker without requests gets none: it may be releasing its GPU's memory, and would crash on a probe."""
        return self.stall is not None or (self._has_requests and self.quiet_s >= self._limit_s - PROBE_S)

    def look(self, seen: WorkerLook, now: float) -> None:
        elapsed_s = min(now - self._looked_at, MAX_LOOK_GAP_S)
        self.quiet_s += elapsed_s
        self._probed_s = self._probed_s + elapsed_s if seen.is_probed else 0.0
        self._has_requests = seen.has_requests
        may_have_new_prompts = self._looked_at <= self._certain_since + LATE_PROMPT_S
        self._looked_at = now
        timestamps = [load.timestamp for load in seen.loads]
        has_new_report = any(timestamps) and timestamps != self._timestamps
        has_backlog = any(load.num_waiting_reqs or load.prefill_backlog for load in seen.loads)
        if has_new_report:
            self._timestamps = timestamps
            self._note_steps(StepCounters.of(seen.loads))
            self._note_prefilled(seen, has_backlog, now)
        self._note_lost_output(seen, has_new_report)

        owes_token = seen.has_streams or seen.is_probed or self.needs_probe
        is_explained = not owes_token or (has_backlog and not self._lost_output.is_seen)
        if seen.outputs != self._outputs:
            self._outputs = seen.outputs
            self._on_progress(seen, self.quiet_s, now)
        elif has_new_report and is_explained:
            self._on_progress(seen, self.quiet_s - REPORT_INTERVAL_S, now)
        elif self.stall is None and not (seen.may_stall and (owes_token or any(timestamps))):
            self._on_progress(seen, 0.0, now)  # nothing would show progress
        elif self.stall is None:
            self._on_silence(seen, may_have_new_prompts, now)

    def _on_silence(self, seen: WorkerLook, may_have_new_prompts: bool, now: float) -> None:
        if may_have_new_prompts:  # the limit never shrinks, because an abort does not end a prefill that runs
            self._limit_s = max(self._limit_s, self._stall_limit_s(seen))
        has_failed_probe = self._probed_s >= (PROBE_S if seen.loads else HEALTH_PROBE_S) - LOOK_INTERVAL_S / 2
        if self.quiet_s >= max(self._limit_s, self._patience_s(seen, now)) and has_failed_probe:
            self.stall = Stall(now - self.quiet_s, self._certain_since, prefilled_before=self._prefilled_before)

    def _patience_s(self, seen: WorkerLook, now: float) -> float:
        """A pod sees its own forward passes. And a worker whose stalls end by themselves is only slow."""
        if seen.says_healthy:
            return LONG_STALL_S
        return min(LONG_STALL_S, SLOWNESS_FACTOR * self._false_alarms.recent_s(now))

    def _on_progress(self, seen: WorkerLook, gap_s: float, now: float) -> None:
        if self.quiet_s >= self._limit_s:
            self._false_alarms.note(self.quiet_s, now)
        self._gaps_s.append(max(0.0, gap_s))
        self.stall = None
        self.quiet_s = 0.0
        self._limit_s = MIN_STALL_S
        self._certain_since = now + max(STEP_S, UNSEEN_STEPS * self._step_s)
        if not seen.has_streams:  # the scheduler may run on unseen until its next report is due
            self._certain_since += REPORT_INTERVAL_S + max(self._gaps_s)

    def _note_lost_output(self, seen: WorkerLook, has_new_report: bool) -> None:
        """A stall keeps its evidence when its streams have left."""
        if seen.outputs != self._outputs or not (seen.has_streams or self.stall):
            self._lost_output = _LostOutput()
        elif has_new_report:
            self._lost_output.on_report(seen)

    def _note_steps(self, counters: StepCounters | None) -> None:
        before, self._counters = self._counters, counters
        if before and counters and (steps := counters.decode_steps - before.decode_steps) > 0:
            self._step_s = (counters.decode_s - before.decode_s) / steps

    def _note_prefilled(self, seen: WorkerLook, has_backlog: bool, now: float) -> None:
        """A response that is not streamed shows no end of its prefill, but a report without a backlog does."""
        if not has_backlog and not seen.has_media:  # a report omits a request while its media are loaded
            self._prefilled_before = self._reported_at - REPORT_INTERVAL_S
        self._reported_at = now
        self._prompts_seen_at = {rid: self._prompts_seen_at.get(rid, now) for rid in seen.prompts}

    def _stall_limit_s(self, seen: WorkerLook) -> float:
        seen_at = self._prompts_seen_at
        prompts = [
            tokens for rid, tokens in seen.prompts.items() if seen_at.get(rid, math.inf) > self._prefilled_before
        ]
        # A scheduler that only decodes writes a report every 15 steps.
        only_reports = not (seen.has_streams or prompts) and any(load.requests for load in seen.loads)
        pass_s = 0.0 if only_reports or seen.has_media else self._pass_s(seen, prompts)
        return max(stall_limit_s(pass_s), stall_limit_s(min(self._gaps_s) or STEP_S), self._recompute_limit_s(seen))

    def _recompute_limit_s(self, seen: WorkerLook) -> float:
        """A pause that retracts all requests may begin and end between two polls. Their prefill then comes unseen."""
        used_tokens = max((load.num_used_tokens for load in seen.loads), default=0)
        tokens = int(min(used_tokens, self._chunk_tokens))
        return min(LONG_STALL_S, RECOMPUTE_FACTOR * tail_cost(tokens, tokens) * seen.prefill_token_s)

    def _pass_s(self, seen: WorkerLook, prompts: list[int]) -> float:
        """How long the worker's next sign of progress may take; 0 if that is unknown."""
        # Only the load report has the contexts of retracted requests, which are prefilled again.
        waiting = max([sum(prompts), *(load.prefill_backlog for load in seen.loads)])
        tokens = min(math.inf if seen.is_shared else waiting, self._chunk_tokens if seen.loads else math.inf)
        if tokens < MIN_PREFILL_TOKENS:
            return STEP_S
        if tokens == math.inf or not seen.prefill_token_s:
            return 0.0
        return STEP_S + tail_cost(tokens, max([int(tokens), *prompts])) * seen.prefill_token_s
