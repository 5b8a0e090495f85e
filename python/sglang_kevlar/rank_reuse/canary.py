"""The canary: a few requests whose logprobs after a reset must be those of the first epoch.

One prompt is prefilled in two chunks, and all requests then decode in one batch. The self-check runs the canary twice,
which gives the reference and its noise. The reference is kept in the run directory, so that the restart after a crash
does not have to run it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Generator
from pathlib import Path
from typing import Any

import msgspec

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.core.batch_sizes import BatchSize
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX
from sglang_kevlar.worker.batch_limiter import batch_rules
from sglang_kevlar.worker.interfaces import CheckSteps
from sglang_kevlar.worker.self_check import NoGainError, abort_message, greedy, prompt_for

_NEW_TOKENS = 4
#: With so many candidates for each token, two runs can be compared where rounding has changed the best one.
_TOP_LOGPROBS = 8
#: the tokens of the long prompt beyond its first chunk
_SECOND_CHUNK_TOKENS = 32
#: where the short prompts lie in the long one; they share no prefix with it
_SHORT_PROMPTS = (slice(1, 12), slice(7, 30))
#: In nats. Two runs show only a part of the noise.
NOISE_FACTOR, MIN_TOLERANCE = 3.0, 1e-3
#: With more noise than this, wrong state could pass.
MAX_NOISE = 0.5

#: for each generated token, the logprobs of its best candidates, by token id
Response = list[dict[int, float]]


class Reference(msgspec.Struct, frozen=True):
    #: what the responses depend on: the weights, and the group's layout and devices
    key: str
    responses: list[Response]
    noise: float

    @property
    def tolerance(self) -> float:
        return max(MIN_TOLERANCE, NOISE_FACTOR * self.noise)


def difference(these: list[Response], those: list[Response]) -> float:
    """The largest difference in the logprob of a chosen token, as far as both runs have the same context."""
    if len(these) != len(those):
        return math.inf
    largest = 0.0
    for one, other in zip(these, those, strict=True):
        for ours, theirs in zip(one, other, strict=True):
            chosen = {next(iter(ours)), next(iter(theirs))}
            for token in chosen:
                gap = abs(ours.get(token, math.nan) - theirs.get(token, math.nan))
                largest = max(largest, math.inf if math.isnan(gap) else gap)
            if len(chosen) > 1:
                break
    return largest


class Canary:
    def __init__(self, scheduler: Any, file: str, key: str) -> None:
        """``file``: holds the reference. ``key``: see `Reference`; empty if no other process may use the reference."""
        self._scheduler = scheduler
        self._file = Path(file)
        self._key = key
        #: None until it is recorded
        self.reference = self._read()

    def record(self) -> CheckSteps:
        """The self-check of the reset."""
        first = yield from self._run()
        second = yield from self._run()
        if not first:
            raise NoGainError("SGLang does not run the canary, without which no reset can be trusted")
        noise = difference(first, second)
        if noise > MAX_NOISE:
            raise NoGainError(f"two runs of the canary differ by {noise:.2g} nats, so no reset could be trusted")
        self.reference = Reference(self._key, first, noise)
        with contextlib.suppress(OSError):  # the disk is full; the next process records its own
            write_atomically(str(self._file), msgspec.json.encode(self.reference))

    def compare(self) -> Generator[list[Any], list[Any], str]:
        """Returns how the responses differ from the reference; empty if that is within the noise."""
        assert self.reference is not None
        found = difference(self.reference.responses, (yield from self._run()))
        if found <= self.reference.tolerance:
            return ""
        self._file.unlink(missing_ok=True)  # it may be of a process that rounded differently
        return f"the canary's logprobs differ by {found:.2g} nats, with a tolerance of {self.reference.tolerance:.2g}"

    def _read(self) -> Reference | None:
        with contextlib.suppress(OSError):
            reference = msgspec.json.decode(self._file.read_bytes(), type=Reference)
            return reference if self._key and reference.key == self._key else None
        return None

    def _run(self) -> Generator[list[Any], list[Any], list[Response]]:
        """Returns no response if SGLang has refused a request."""
        scheduler, rules = self._scheduler, batch_rules(self._scheduler)
        chunk = math.ceil(rules.min_prefill_tokens / rules.prefill_unit) * rules.prefill_unit
        length = min(chunk + _SECOND_CHUNK_TOKENS, scheduler.max_req_input_len - 2 * _NEW_TOKENS)
        prompt = prompt_for(scheduler, length)[:length]
        requests = [greedy(each, _NEW_TOKENS) for each in (prompt, *(prompt[part] for part in _SHORT_PROMPTS))]
        for request in requests:
            request.rid += MIGRATED_SUFFIX  # exempt from --max-queued-requests
            request.return_logprob = True
            request.top_logprobs_num = _TOP_LOGPROBS
        scheduler.batch_limit = BatchSize(prefill_tokens=chunk)
        try:
            reqs = yield requests
        finally:
            scheduler.batch_limit = None
        scheduler.empty_radix_tree()
        if len(reqs) != len(requests) or any(map(abort_message, reqs)):
            return []
        return [_response_of(req) for req in reqs]


def _response_of(req: Any) -> Response:
    """The chosen token comes first among its candidates, also if another one has the same logprob."""
    scores = req.logprob
    rows = scores.output_token_logprobs_val, scores.output_top_logprobs_idx, scores.output_top_logprobs_val
    return [
        {int(token): float(logprob)} | dict(zip(map(int, candidates), map(float, logprobs), strict=True))
        for token, logprob, candidates, logprobs in zip(req.output_ids[:_NEW_TOKENS], *rows, strict=False)
    ]
