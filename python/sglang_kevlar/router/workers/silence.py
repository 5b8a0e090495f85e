"""Judges the silence of an external worker whose HTTP server responds, and the silence of each of its requests.

From outside, a hang looks like a long prefill or a long queue. The worker's load report tells them apart. Its timestamp
shows only that a scheduler's loop turns, which it also does while idle or while the detokenizer hangs. So there are two
limits:

* While the loop does not turn, a forward pass may be running. The limit grows with the tokens to prefill.
* While the loop turns, and no queue or prefill explains the silence, the limit is --hang-timeout alone.

A worker is lost only if it also fails to generate a token for a probe. Nothing here reads a clock or a socket.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure_detection import Loss

#: After this fraction of a limit a worker is probed.
PROBE_FRACTION = 0.25
#: A worker is suspect once its probe has been without a token for so many polls. SGLang's health check takes one.
PROBE_POLLS = 2
#: The gap between two polls counts as silence only up to this limit, so a stalled frontend raises no false alarm.
MAX_POLL_GAP_S = 3.0
#: A request without output gets this multiple of --hang-timeout, because the load report omits a request while its
#: media are loaded or its grammar is compiled.
PREPROCESSING_FACTOR = 4


class RankLoad(msgspec.Struct):
    """The fields of one DP rank in ``/v1/loads`` that the router reads."""

    timestamp: float = 0.0
    dp_rank: int = 0
    num_running_reqs: int = 0
    num_waiting_reqs: int = 0
    #: includes the rest of a chunked prefill; None in releases that do not report it
    num_waiting_uncached_tokens: int | None = None
    num_used_tokens: int = 0
    num_total_tokens: int = 0
    token_usage: float = 0.0
    total_prefill_uncached_tokens: int = 0
    #: see `core.step_times.StepCounters`
    total_prefill_busy_us: int = 0
    decode_moments: list[float] | None = None

    @property
    def requests(self) -> int:
        return self.num_running_reqs + self.num_waiting_reqs

    @property
    def prefill_backlog(self) -> int:
        return self.num_waiting_uncached_tokens or 0


class RequestPoll(NamedTuple):
    #: events or tokens that the worker has sent for this try
    outputs: int
    #: False if the request may have no output before its end
    is_streamed: bool
    #: None if the worker has chosen the DP rank
    rank: int | None = None


class WorkerPoll(NamedTuple):
    """The result of one poll of a responsive worker."""

    #: This frontend's requests in flight on the worker.
    requests: int
    #: Grows with each output of the worker.
    tokens: int
    #: Tokens that the worker may have to prefill before its next output: our prompts, and those in its load report.
    prompts: int = 0
    loads: Sequence[RankLoad] = ()
    #: The requests that generate. Each try has a key of its own.
    watched: Mapping[Hashable, RequestPoll] = {}
    #: How many probes the worker has passed.
    probes: int = 0


class Verdict(NamedTuple):
    loss: Loss | None = None
    #: keys of `WorkerPoll.watched`, with the seconds for which each has been silent
    silent: Mapping[Any, float] = {}


@dataclass(slots=True)
class _Rank:
    """One scheduler, and what it did between the last two polls."""

    load: RankLoad
    #: seconds since its loop last turned
    frozen_s: float = 0.0
    turned: bool = False
    prefilled: bool = False
    #: whether it ran any forward pass
    worked: bool = False
    #: Seconds between its last two reports, if it only decoded in between. It reports every 15 decode steps.
    decoded_s: float = 0.0

    @property
    def has_backlog(self) -> bool:
        return bool(self.load.num_waiting_reqs or self.load.prefill_backlog)

    def update(self, load: RankLoad, elapsed: float) -> None:
        last, self.load = self.load, load
        is_fresh = load.timestamp != last.timestamp
        only_decoded = 0 < load.total_prefill_uncached_tokens == last.total_prefill_uncached_tokens
        self.decoded_s = self.frozen_s + elapsed if is_fresh and only_decoded else 0.0
        self.frozen_s = 0.0 if is_fresh else self.frozen_s + elapsed
        # Without the backlog, a chunked prefill could not be told from decoding.
        self.turned = is_fresh and load.num_waiting_uncached_tokens is not None
        self.worked = (
            load.num_used_tokens != last.num_used_tokens
            or load.total_prefill_uncached_tokens != last.total_prefill_uncached_tokens
        )
        self.prefilled = self.worked and (
            load.prefill_backlog < last.prefill_backlog
            or load.total_prefill_uncached_tokens != last.total_prefill_uncached_tokens
        )


@dataclass(slots=True)
class _Request:
    outputs: int
    age_s: float = 0.0
    silent_s: float = 0.0
    #: the part of ``silent_s`` in which the request should have had output
    unexplained_s: float = 0.0


def _unexplained_after(unexplained_s: float, elapsed: float, is_streamed: bool, alive: Sequence[_Rank]) -> float:
    """How much of a request's silence the load of its ranks does not explain, ``elapsed`` seconds later."""
    if not is_streamed and any(rank.worked or rank.load.requests for rank in alive):
        return 0.0
    if any(rank.has_backlog for rank in alive):
        # Not a reset: on a busy worker the queue comes and goes, and a lost request is never in it.
        return max(0.0, unexplained_s - elapsed)
    if alive and all(rank.turned for rank in alive):
        return unexplained_s + elapsed
    return unexplained_s


class WorkerSilence:
    """The silence of one epoch of a worker."""

    def __init__(self, args: KevlarArgs) -> None:
        self._args = args
        self._tokens: int | None = None
        self._probes = 0
        self._polled_at = 0.0
        self._ranks: dict[int, _Rank] = {}
        self._requests: dict[Hashable, _Request] = {}
        #: Seconds since the worker's last output: in all, without a forward pass, and with its loops turning in vain.
        self._silent_s = self._stalled_s = self._unexplained_s = 0.0
        #: for how many polls `needs_probe` has been true
        self._probe_polls = 0
        #: whether a probe was needed since the worker's last output
        self._owes_token = False

    @property
    def needs_probe(self) -> bool:
        """Whether the worker should be asked for a token, which then counts in `WorkerPoll.probes`."""
        return self._probe_polls > 0

    @property
    def suspicion(self) -> str:
        """Why routing should prefer other workers; empty if it should not."""
        return f"no request received a token for {self._silent_s:.0f} s" if self._probe_polls > PROBE_POLLS else ""

    def look(self, poll: WorkerPoll, now: float) -> Verdict:
        elapsed = 0.0 if self._tokens is None else min(now - self._polled_at, MAX_POLL_GAP_S)
        has_output, self._tokens, self._polled_at = poll.tokens != self._tokens, poll.tokens, now
        has_passed_probe, self._probes = poll.probes != self._probes, poll.probes
        self._ranks = {load.dp_rank: self._ranks.get(load.dp_rank) or _Rank(load) for load in poll.loads}
        for load in poll.loads:
            self._ranks[load.dp_rank].update(load, elapsed)
        limit = self._args.hang_timeout + self._args.hang_per_ktoken * poll.prompts / 1000
        # A worker that has not passed its probe stays under watch, even if its requests have left.
        if has_output or has_passed_probe or not (poll.requests or self._owes_token):
            self._silent_s = self._stalled_s = self._unexplained_s = 0.0
            self._owes_token = False
        else:
            self._add_silence(poll, elapsed, limit)
        used = max(self._stalled_s / limit, self._unexplained_s / self._args.hang_timeout)
        self._probe_polls = self._probe_polls + 1 if used > PROBE_FRACTION else 0
        self._owes_token |= self.needs_probe
        if used >= 1 and self.suspicion:
            return Verdict(Loss("hang", self.suspicion, now - self._silent_s, self._hangs_since(now)))
        self._requests = {key: self._requests.get(key) or _Request(-1) for key in poll.watched}
        silent = {
            key: request.silent_s
            for key, request in self._requests.items()
            if self._is_silent(request, poll.watched[key], elapsed, limit, has_output)
        }
        return Verdict(silent={} if self.suspicion else silent)  # otherwise all requests fail over together, soon

    def _hangs_since(self, now: float) -> float:
        """When the hang had certainly begun. It began between two polls, and a request may have arrived in between."""
        silent_s = max(self._stalled_s, self._unexplained_s) - MAX_POLL_GAP_S
        # An idle worker is never silent, but its loop stops turning. A busy loop reports only every 15 decode steps.
        frozen_s = min((rank.frozen_s for rank in self._ranks.values()), default=0.0) - self._args.hang_timeout / 2
        return now - max(0.0, silent_s, frozen_s)

    def _add_silence(self, poll: WorkerPoll, elapsed: float, limit: float) -> None:
        ranks = [rank for rank in self._ranks.values() if rank.frozen_s < limit]
        self._silent_s += elapsed
        self._stalled_s = 0.0 if any(rank.worked for rank in ranks) else self._stalled_s + elapsed
        streams = sum(request.is_streamed and request.outputs > 0 for request in poll.watched.values())
        is_busy = any(rank.worked and rank.has_backlog for rank in ranks)
        if is_busy and streams <= sum(rank.load.num_waiting_reqs for rank in ranks):
            self._unexplained_s = 0.0  # our requests and the probe may all be queued behind those of other clients
        elif ranks and all(rank.turned and not (rank.prefilled and rank.has_backlog) for rank in ranks):
            turned_s = max(elapsed, min(rank.decoded_s for rank in ranks))
            self._unexplained_s = min(self._silent_s, self._unexplained_s + turned_s)

    def _is_silent(
        self, request: _Request, poll: RequestPoll, elapsed: float, limit: float, others_progress: bool
    ) -> bool:
        request.age_s += elapsed
        if poll.outputs != request.outputs:
            request.outputs, request.silent_s, request.unexplained_s = poll.outputs, 0.0, 0.0
            return False
        request.silent_s += elapsed
        if not self._ranks:  # without a load report, a silent request may be queued as long as others progress
            is_unexplained = poll.is_streamed and poll.outputs > 0 and not others_progress
            request.unexplained_s = request.unexplained_s + elapsed if is_unexplained else 0.0
            return request.unexplained_s >= limit
        own = self._ranks.get(-1 if poll.rank is None else poll.rank)
        candidates = self._ranks.values() if own is None else [own]
        alive = [rank for rank in candidates if rank.frozen_s < limit]
        if len(alive) < len(candidates) and request.silent_s >= limit and len(self._ranks) > 1:
            was_there = any(limit <= rank.frozen_s <= request.age_s for rank in candidates)
            if own is not None or (poll.is_streamed and was_there):
                return True
        request.unexplained_s = _unexplained_after(request.unexplained_s, elapsed, poll.is_streamed, alive)
        return request.unexplained_s >= self._args.hang_timeout * (1 if poll.outputs else PREPROCESSING_FACTOR)
