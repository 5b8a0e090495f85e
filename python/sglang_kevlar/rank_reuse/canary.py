"""The canary: a few requests whose logprobs after a reset must be those of the time before.

One prompt is prefilled in two chunks, and all requests then decode in one batch. The self-check runs the canary twice,
which gives the reference and its noise. That reference is kept in the run directory, so that the restart after a crash
does not have to run it. `rank_reuse.canary_recorder` adds references for later weights, and for a LoRA adapter.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Generator, Sequence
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
#: The tolerance between runs that sum in different orders, in float32 and in smaller types: a kernel depends on the
#: batch, and each process tunes some kernels anew. A run that repeats itself exactly shows nothing of that.
FLOAT32_ROUNDING, ROUNDING = 0.01, 0.5

#: for each generated token, the logprobs of its best candidates, by token id
Response = list[dict[int, float]]
#: the id of a LoRA adapter; None for the base model
Adapter = str | None


class Reference(msgspec.Struct, frozen=True):
    #: what the responses depend on: the weights, and the group's layout and devices
    key: str
    responses: list[Response]
    noise: float
    #: 0 if this process has recorded the responses in the batches in which they are compared
    rounding: float = 0.0

    @property
    def tolerance(self) -> float:
        return max(MIN_TOLERANCE, NOISE_FACTOR * self.noise, self.rounding)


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


def shortfall(response: Response, tokens: Sequence[int]) -> float:
    """By how much the first of ``tokens`` that differs from the response is less likely there than the chosen one."""
    for candidates, token in zip(response, tokens, strict=False):
        if token != (chosen := next(iter(candidates))):
            return candidates[chosen] - candidates.get(token, -math.inf)
    return 0.0


class Canary:
    def __init__(self, scheduler: Any, file: str, key: str) -> None:
        """``file``: holds the reference. ``key``: see `Reference`; empty if no other process may use the reference."""
        self._scheduler = scheduler
        self._file = Path(file)
        self._key = key
        self._rounding = FLOAT32_ROUNDING if scheduler.model_config.dtype.itemsize >= 4 else ROUNDING
        #: for the current weights: of the base model, and of one adapter at most
        self.references: dict[Adapter, Reference] = {}
        #: None until the self-check has passed, in this process or in the one whose reference it has taken
        self.noise: float | None = None
        if (inherited := self._read()) is not None:
            self.references[None] = msgspec.structs.replace(inherited, rounding=self._rounding)
            self.noise = inherited.noise

    def _read(self) -> Reference | None:
        with contextlib.suppress(OSError):
            reference = msgspec.json.decode(self._file.read_bytes(), type=Reference)
            return reference if self._key and reference.key == self._key else None
        return None

    def forget(self) -> None:
        """Another rank has found no reference. All ranks have to run the same requests."""
        self.references.clear()
        self.noise = None

    # --- recording

    def record(self) -> CheckSteps:
        """The self-check of the reset."""
        first = yield from self._run(None)
        second = yield from self._run(None)
        if not first:
            raise NoGainError("SGLang does not run the canary, without which no reset can be trusted")
        noise = difference(first, second)
        if noise > MAX_NOISE:
            raise NoGainError(f"two runs of the canary differ by {noise:.2g} nats, so no reset could be trusted")
        self.references[None] = Reference(self._key, first, noise)
        self.noise = noise
        with contextlib.suppress(OSError):  # the disk is full; the next process records its own
            write_atomically(str(self._file), msgspec.json.encode(self.references[None]))

    def lacks(self, adapter: Adapter) -> bool:
        """Whether a reference with this adapter should be recorded. One adapter stands for all."""
        if adapter is None:
            return None not in self.references
        return not any(self.references)

    def add_reference(self, adapter: Adapter, reqs: list[Any]) -> bool:
        """``reqs``: `requests` that have run among others. Returns whether they give a reference."""
        assert self.noise is not None
        responses = _responses_of(reqs, 1 + len(_SHORT_PROMPTS))
        is_usable = bool(responses) and difference(responses, responses) == 0  # which NaN is not
        if is_usable:
            self.references[adapter] = Reference("", responses, self.noise, self._rounding)
        return is_usable

    # --- comparing

    def compare(self) -> Generator[list[Any], list[Any], str]:
        """Returns how the responses differ from the references; empty if that is within the noise."""
        if not self.references:
            return "the canary has no reference for these weights"
        for adapter, reference in self.references.items():
            if mismatch := (yield from self._compare(adapter, reference)):
                self._file.unlink(missing_ok=True)  # in case the reference is what is wrong
                return mismatch if adapter is None else f"with a LoRA adapter, {mismatch}"
        return ""

    def _compare(self, adapter: Adapter, reference: Reference) -> Generator[list[Any], list[Any], str]:
        found = difference(reference.responses, (yield from self._run(adapter)))
        if found > reference.tolerance:
            return f"the canary's logprobs differ by {found:.2g} nats, with a tolerance of {reference.tolerance:.2g}"
        # SGLang has graphs only for batches without logprobs, such as those that verify drafts on vocabulary shards.
        _, *requests = self.requests(adapter, with_logprobs=False)
        reqs = yield requests
        self._scheduler.empty_radix_tree()
        if not _have_finished(reqs, len(requests)):
            return "SGLang does not run the canary without logprobs"
        found = max(map(shortfall, reference.responses[1:], (req.output_ids for req in reqs)))
        if found > 2 * max(reference.tolerance, self._rounding):  # the logprobs of both tokens may have moved
            return f"without logprobs, the canary gets a token that is {found:.2g} nats less likely"
        return ""

    # --- running

    def requests(self, adapter: Adapter, with_logprobs: bool = True) -> list[Any]:
        """The long prompt comes first."""
        scheduler = self._scheduler
        length = min(self._chunk_tokens() + _SECOND_CHUNK_TOKENS, scheduler.max_req_input_len - 2 * _NEW_TOKENS)
        prompt = prompt_for(scheduler, length)[:length]
        requests = [greedy(each, _NEW_TOKENS) for each in (prompt, *(prompt[part] for part in _SHORT_PROMPTS))]
        for request in requests:
            request.rid += MIGRATED_SUFFIX  # exempt from --max-queued-requests
            request.lora_id = adapter
            request.return_logprob = with_logprobs
            request.top_logprobs_num = _TOP_LOGPROBS if with_logprobs else 0
        return requests

    def _chunk_tokens(self) -> int:
        rules = batch_rules(self._scheduler)
        return math.ceil(rules.min_prefill_tokens / rules.prefill_unit) * rules.prefill_unit

    def _run(self, adapter: Adapter) -> Generator[list[Any], list[Any], list[Response]]:
        """Returns no response if SGLang has refused a request."""
        scheduler, requests = self._scheduler, self.requests(adapter)
        scheduler.batch_limit = BatchSize(prefill_tokens=self._chunk_tokens())
        try:
            reqs = yield requests
        finally:
            scheduler.batch_limit = None
        scheduler.empty_radix_tree()
        return _responses_of(reqs, len(requests))


def _have_finished(reqs: list[Any], count: int) -> bool:
    return len(reqs) == count and not any(map(abort_message, reqs))


def _responses_of(reqs: list[Any], count: int) -> list[Response]:
    """Empty unless ``count`` requests have finished normally."""
    return [_response_of(req) for req in reqs] if _have_finished(reqs, count) else []


def _response_of(req: Any) -> Response:
    """The chosen token comes first among its candidates, also if another one has the same logprob."""
    scores = req.logprob
    rows = scores.output_token_logprobs_val, scores.output_top_logprobs_idx, scores.output_top_logprobs_val
    return [
        {int(token): float(logprob)} | dict(zip(map(int, candidates), map(float, logprobs), strict=True))
        for token, logprob, candidates, logprobs in zip(req.output_ids[:_NEW_TOKENS], *rows, strict=False)
    ]
