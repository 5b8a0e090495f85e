"""Proves that a model predicts after a promotion what it predicts after an ordinary prefix hit.

Equal bytes do not show that: a model may keep state that no description of its pool names. All differences are in nats.
"""

from __future__ import annotations

import itertools
import math
from array import array
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from sglang_kevlar.kv.replication.description import Part
from sglang_kevlar.kv.replication.loopback_trial import Context, LoopbackTrial, Steps
from sglang_kevlar.worker.collectives import gather_from_ranks
from sglang_kevlar.worker.self_check import MIN_PROMPT_TOKENS, WrongResultError, abort_message

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

#: Each request of a hit quotes so many tokens from another place in the context. A short quote is sensitive to the
#: last state. A long one makes a trained model attend to that place, which an indexer must therefore select.
QUOTED_TOKENS = (0, 4, 8, 12)
#: how many ordinary hits, each in other slots, show how much rounding changes logprobs
REPEATED_HITS = 3
#: the tolerance is this multiple of their largest difference
ROUNDING_MULTIPLE = 4.0
#: The lowest tolerances, since hits may repeat exactly by chance.
FLOAT32_TOLERANCE, HALF_TOLERANCE = 1e-5, 0.01
#: a control must differ by this multiple of the tolerance
CONTROL_MULTIPLE = 3.0
#: Lower logprobs count as this value. Models mask some tokens with -inf or huge negative logits.
MIN_LOGPROB = -50.0


def selected_tokens(config: Any) -> int:
    """How many tokens a sparse model's indexer selects, by its Hugging Face text config; 0 without an indexer.

    In a shorter context the indexer selects all tokens, so wrong index keys would go unnoticed.
    """
    blocks = getattr(config, "sparse_attention_config", None) or {}
    # DeepSeek V4 selects among KV that is compressed at its lowest ratio. Layers with a ratio of 128 have no indexer.
    ratio = max((each for each in getattr(config, "compress_ratios", None) or () if 0 < each < 128), default=1)
    return int(
        max(
            (getattr(config, "index_topk", None) or 0) * ratio,
            getattr(config, "indexer_budget", None) or 0,
            blocks.get("sparse_topk_blocks", 0) * blocks.get("sparse_block_size", 0),
        )
    )


def difference(one: np.ndarray, other: np.ndarray) -> float:
    """The mean difference of two hits' logprobs, in the request where it is largest. NaN gives infinity."""
    gaps = np.abs(np.maximum(one, MIN_LOGPROB) - np.maximum(other, MIN_LOGPROB))
    return math.inf if np.isnan(gaps).any() else float(gaps.mean(axis=1).max())


def tolerance_of(repeated: Sequence[np.ndarray], lowest: float) -> float:
    return max(lowest, ROUNDING_MULTIPLE * max(itertools.starmap(difference, itertools.combinations(repeated, 2))))


class Hit(NamedTuple):
    #: (requests, tokens); NaN for a request that has failed
    logprobs: np.ndarray
    #: whether on all ranks each request found exactly the context cached
    is_hit: bool
    #: whether on all ranks each request has logprobs
    has_logprobs: bool


class ResultProof:
    def __init__(self, trial: LoopbackTrial) -> None:
        """A collective call."""
        self._trial, config, checkpoints = trial, trial.scheduler.model_config, trial.promoter.checkpoints
        description = trial.promoter.description
        self._lowest_tolerance = FLOAT32_TOLERANCE if config.dtype == torch.float32 else HALF_TOLERANCE
        window = 0 if checkpoints is None else checkpoints.window_tokens
        # Pipeline stages may have different parts.
        spans, names = zip(
            *gather_from_ranks((window, [part.name for part in description.parts if not part.is_draft])), strict=True
        )
        #: the window or the indexer's top-k, which the context must exceed
        self._span_tokens = max(*spans, selected_tokens(config.hf_text_config))
        self.wanted_tokens = max(MIN_PROMPT_TOKENS, 2 * self._span_tokens)
        distinct = [*dict.fromkeys(itertools.chain(*names))]
        #: the names of the parts that a control leaves out
        self._controls = distinct if len(distinct) > 1 or not description.ran_end_to_end else []

    def hit(self, context: Context) -> Steps[Hit]:
        """The next logprobs after a cached context."""
        trial = self._trial
        # Each tail begins with a token of its own, so that no request finds more than the context cached.
        firsts = (token for token in trial.vocabulary if token not in trial.following(context))
        requests = []
        for number, (first, count) in enumerate(zip(firsts, QUOTED_TOKENS, strict=False)):
            start = context.length * (len(QUOTED_TOKENS) - 1 - number) // len(QUOTED_TOKENS)
            request = trial.request_after(context, array("q", [first]) + context.tokens[start : start + count])
            request.return_logprob, request.token_ids_logprob = True, trial.vocabulary
            requests.append(request)
        reqs = yield requests[: trial.scheduler.max_queued_requests]
        logprobs = np.array([self._logprobs_of(req) for req in reqs])
        is_hit = all(req.cached_tokens_device == context.length for req in reqs)
        hits, finite = zip(*gather_from_ranks((is_hit, not np.isnan(logprobs).any())), strict=True)
        return Hit(logprobs, all(hits), all(finite))

    def _logprobs_of(self, req: Req) -> list[float]:
        if abort_message(req) is not None or not req.logprob.output_token_ids_logprobs_val:
            return [math.nan] * len(self._trial.vocabulary)
        return [*map(float, req.logprob.output_token_ids_logprobs_val[0])]

    def stale_values(self, other: Context) -> list[tuple[Part, list[torch.Tensor]]]:
        """For the controls: what ``other``, which is cached, leaves in the slots of a part that is not promoted."""
        parts = (part for part in self._trial.promoter.description.parts if not part.is_draft)
        return [(part, [*self._trial.read(other, part)]) for part in parts if part.name in self._controls]

    def judge(self, context: Context, ordinary: Hit, stale: list[tuple[Part, list[torch.Tensor]]]) -> Steps[str]:
        """Call this when ``context`` has been promoted. ``ordinary``: its hit before it left the pool.

        Raises WrongResultError, or returns why the proof is inconclusive; empty if it is not. All ranks do the same.
        """
        if not (ordinary.is_hit and ordinary.has_logprobs):
            return "an ordinary prefix hit gives no logprobs" if ordinary.is_hit else "SGLang did not reuse its context"
        promoted = yield from self.hit(context)
        if not promoted.is_hit:
            raise WrongResultError("a request did not find its promoted context")
        found = max(gather_from_ranks(difference(ordinary.logprobs, promoted.logprobs)))
        tolerance = self._lowest_tolerance
        if found > tolerance or self._controls:
            tolerance = yield from self._tolerance(context)
        rounding = f"rounding explains {tolerance:.2g}"
        if found > tolerance:
            off_by = f"logprobs after a promotion are off by {found:.2g} nats"
            raise WrongResultError(f"the model keeps state that is not replicated: {off_by}; {rounding}")
        for name in self._controls:
            control = yield from self._control(context, ordinary, [each for each in stale if each[0].name == name])
            if control <= CONTROL_MULTIPLE * tolerance:
                return f"without the {name}, logprobs differ by only {control:.2g} nats; {rounding}"
        if context.length <= self._span_tokens:
            return f"no context of more than {self._span_tokens} tokens fits into the KV pool and --shadow-memory"
        return ""

    def _tolerance(self, context: Context) -> Steps[float]:
        hits = []
        for _ in range(REPEATED_HITS):
            hits.append((yield from self.hit((yield from self._trial.prefill_again(context)))))
        usable = [hit.logprobs for hit in hits if hit.is_hit and hit.has_logprobs]
        own = tolerance_of(usable, self._lowest_tolerance) if len(usable) > 1 else self._lowest_tolerance
        return max(gather_from_ranks(own))

    def _control(self, context: Context, ordinary: Hit, stale: list[tuple[Part, list[torch.Tensor]]]) -> Steps[float]:
        """The difference after a promotion that has left the ``stale`` values in the pool."""
        yield from self._trial.promote(context)
        for part, values in stale:
            self._trial.write(context, part, values)
        hit = yield from self.hit(context)
        return min(gather_from_ranks(difference(ordinary.logprobs, hit.logprobs) if hit.is_hit else 0.0))
