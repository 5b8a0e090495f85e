"""Proves that a model predicts after a promotion what it predicts after an ordinary prefix hit.

Equal bytes do not show that: a model may keep state that no description of its pool names.
"""

from __future__ import annotations

import itertools
import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from sglang_kevlar.kv.replication.description import Part
from sglang_kevlar.kv.replication.loopback_trial import Context, LoopbackTrial, Steps
from sglang_kevlar.kv.replication.planted_facts import SPAN_MULTIPLE, tails_of
from sglang_kevlar.kv.replication.proof_scores import (
    CONTROL_MULTIPLE,
    REPEATED_HITS,
    Scores,
    Tolerance,
    tolerance_of,
    widest,
)
from sglang_kevlar.worker.collectives import gather_from_ranks
from sglang_kevlar.worker.self_check import MIN_PROMPT_TOKENS, WrongResultError, abort_message

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req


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


class Hit(NamedTuple):
    scores: Scores
    #: whether on all ranks each request found exactly the context cached
    is_hit: bool
    #: whether on all ranks each request has logprobs
    has_logprobs: bool


class ResultProof:
    def __init__(self, trial: LoopbackTrial) -> None:
        """A collective call."""
        self._trial, config, checkpoints = trial, trial.scheduler.model_config, trial.promoter.checkpoints
        description = trial.promoter.description
        self._is_float32 = config.dtype == torch.float32
        window = 0 if checkpoints is None else checkpoints.window_tokens
        # Pipeline stages may have different parts.
        spans, names = zip(
            *gather_from_ranks((window, [part.name for part in description.parts if not part.is_draft])), strict=True
        )
        #: the window or the indexer's top-k, which the context must exceed
        self._span_tokens = max(*spans, selected_tokens(config.hf_text_config))
        self.wanted_tokens = max(MIN_PROMPT_TOKENS, SPAN_MULTIPLE * self._span_tokens)
        distinct = [*dict.fromkeys(itertools.chain(*names))]
        #: the names of the parts that a control leaves out
        self._controls = distinct if len(distinct) > 1 or not description.ran_end_to_end else []

    def hit(self, context: Context) -> Steps[Hit]:
        """The next logprobs after a cached context."""
        trial = self._trial
        firsts = (token for token in trial.vocabulary if token not in trial.following(context))
        tails = tails_of(context.facts, firsts)[: trial.scheduler.max_queued_requests]
        answers = [fact.answer for fact in context.facts[: len(tails) - 1]]
        scored = [*answers, *sorted(set(context.tokens[: context.length]))]
        requests = [trial.request_after(context, tail) for tail in tails]
        for request in requests:
            request.return_logprob, request.token_ids_logprob = True, scored
        reqs = yield requests
        logprobs = np.array([_logprobs_of(req, len(scored)) for req in reqs])
        is_hit = all(req.cached_tokens_device == context.length for req in reqs)
        hits, finite = zip(*gather_from_ranks((is_hit, not np.isnan(logprobs).any())), strict=True)
        return Hit(Scores(logprobs[:, len(answers) :], logprobs[1:, : len(answers)].diagonal()), all(hits), all(finite))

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
        tolerance = self._tolerance(ordinary, [])
        if self._controls or max(_multiples(tolerance, ordinary, promoted)) > 1:
            tolerance = self._tolerance(ordinary, (yield from self._repeated_hits(context)))
        if (found := max(_multiples(tolerance, ordinary, promoted))) > 1:
            off_by = f"logprobs after a promotion are off by {found:.2g} times what rounding explains"
            raise WrongResultError(f"the model keeps state that is not replicated: {off_by}")
        for name in self._controls:
            control = yield from self._control(context, [each for each in stale if each[0].name == name])
            if (found := min(_multiples(tolerance, ordinary, control)) if control.is_hit else 0) <= CONTROL_MULTIPLE:
                return f"without the {name}, logprobs are off by only {found:.2g} times what rounding explains"
        if context.length <= self._span_tokens:
            return f"no context of more than {self._span_tokens} tokens fits into the KV pool and --shadow-memory"
        return ""

    def _tolerance(self, ordinary: Hit, repeated: list[Scores]) -> Tolerance:
        return widest(gather_from_ranks(tolerance_of(ordinary.scores, repeated, self._is_float32)))

    def _repeated_hits(self, context: Context) -> Steps[list[Scores]]:
        hits = []
        for _ in range(REPEATED_HITS):
            hits.append((yield from self.hit((yield from self._trial.prefill_again(context)))))
        return [hit.scores for hit in hits if hit.is_hit and hit.has_logprobs]

    def _control(self, context: Context, stale: list[tuple[Part, list[torch.Tensor]]]) -> Steps[Hit]:
        """The hit after a promotion that has left the ``stale`` values in the pool."""
        yield from self._trial.promote(context)
        for part, values in stale:
            self._trial.write(context, part, values)
        return (yield from self.hit(context))


def _multiples(tolerance: Tolerance, ordinary: Hit, other: Hit) -> list[float]:
    """A collective call. By how many tolerances ``other`` is off on each rank."""
    return gather_from_ranks(tolerance.multiple(ordinary.scores, other.scores))


def _logprobs_of(req: Req, count: int) -> list[float]:
    if abort_message(req) is not None or not req.logprob.output_token_ids_logprobs_val:
        return [math.nan] * count
    return [*map(float, req.logprob.output_token_ids_logprobs_val[0])]
