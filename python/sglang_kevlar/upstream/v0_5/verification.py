"""Makes speculative decoding produce the same tokens as decoding token by token.

The model computes logits for a whole tree of drafts, and SGLang accepts one path through it. Two things then depend on
where each step began, so a request that migrates would resume with different tokens:

* SGLang applies the same penalties to all nodes, and counts only one token of each step. Here each node gets the
  penalties of the tokens before it, and all accepted tokens are counted.
* With a seed, SGLang generates one random number for each draft. Here the token after each node is sampled from the
  seed and the node's position, as in a separate decode step. The path that these tokens follow is accepted.

Nothing here synchronizes with the device.
"""

from __future__ import annotations

import copy
import dataclasses
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from sglang.srt.runtime_context import get_spec, max_speculative_num_draft_tokens
from sglang.srt.sampling.penaltylib.repetition_penalty import apply_scaling_penalties

from sglang_kevlar.upstream.draft_sampling import first_columns, leave_only, on_accepted_paths, sample_behind_nodes
from sglang_kevlar.upstream.sampling_guard import guard
from sglang_kevlar.upstream.v0_5.penalties import BY_TOKEN, count_mixed_in, count_tokens, counts_on_device

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.sampling.sampling_batch_info import SamplingBatchInfo

_LENGTHS = ("min_new_tokens", "stop_token_penalties", "len_output_tokens")


def install() -> None:
    """Replace SGLang's sampling function, also in modules that have already imported it."""
    from sglang.srt.speculative import eagle_utils

    original = eagle_utils.eagle_sample
    if hasattr(original, "__wrapped__"):
        return
    sample = make_sample(original)
    for name, module in list(sys.modules.items()):
        if name.startswith(eagle_utils.__package__) and vars(module).get("eagle_sample") is original:
            module.eagle_sample = sample  # type: ignore[attr-defined]


def drafts_of_a_step() -> int:
    """The maximum number of draft tokens that one step verifies for a request."""
    return max_speculative_num_draft_tokens() or 1


def make_sample(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``eagle_utils.eagle_sample``."""

    def sample(
        drafts: Any, batch: ScheduleBatch, logits_output: Any, grammar_mask: Any = None, *args: Any, **options: Any
    ) -> Any:
        if batch.forward_mode.is_idle():
            return original(drafts, batch, logits_output, grammar_mask, *args, **options)
        logits = logits_output.next_token_logits
        info = scheduled = batch.sampling_info
        path = _paths(batch)
        if path.penalties is not None:
            _penalize(logits, path.penalties, drafts)
            info = dataclasses.replace(info, acc_additive_penalties=None, acc_scaling_penalties=None)
        grammar_mask = guarded = _Guarded(grammar_mask)
        sampled = None
        if not info.is_all_greedy and _is_sampled_here(info):
            grammar_mask = sampled = _Sampled(guarded, info, drafts)
            info = dataclasses.replace(info, is_all_greedy=True)
        batch.sampling_info = info
        try:
            result = original(drafts, batch, logits_output, grammar_mask, *args, **options)
        finally:
            batch.sampling_info = scheduled
        if sampled is not None:
            logits_output.next_token_logits = sampled.logits
        _, counts, accepted = result
        if path.penalties is not None:
            path.keep(batch.req_pool_indices, drafts.draft_token.long()[accepted.clamp(min=0).long()], counts)
        logits_output.kevlar_impossible = guarded.on_paths(accepted, counts)
        return result

    sample.__wrapped__ = original  # type: ignore[attr-defined]
    return sample


# --- sampling


class _Guarded:
    """Replaces the grammar mask, which SGLang applies last, and makes the logits of every node safe to sample.

    See `upstream.sampling_guard`.
    """

    def __init__(self, grammar_mask: Any) -> None:
        self._grammar_mask = grammar_mask
        self._impossible: torch.Tensor | None = None

    def apply(self, logits: torch.Tensor) -> None:
        if self._grammar_mask is not None:
            self._grammar_mask.apply(logits)
        self._impossible = guard(logits)

    def on_paths(self, accepted: torch.Tensor, counts: torch.Tensor) -> torch.Tensor | None:
        """Return the markers along each accepted path: (requests, the longest path)."""
        return on_accepted_paths(self._impossible, accepted, counts)


def _is_sampled_here(info: SamplingBatchInfo) -> bool:
    # Without a seed, SGLang's own sampling is equivalent, but it has no CPU kernels.
    seeded = info.sampling_seed is not None or info.temperatures.device.type == "cpu"
    # SGLang picks watermarked tokens itself, after the grammar mask. It could not if only one token were left.
    return seeded and not info.has_watermark_candidates and not get_spec().speculative_use_rejection_sampling


class _Sampled:
    """Applies the guarded mask, and samples.

    Only the sampled token stays unmasked at each node, so SGLang's greedy verification picks that token.
    """

    def __init__(self, guarded: _Guarded, info: SamplingBatchInfo, drafts: Any) -> None:
        self._guarded, self._info, self._drafts = guarded, info, drafts
        #: the logits that the tokens were sampled from
        self.logits: torch.Tensor | None = None

    def apply(self, logits: torch.Tensor) -> None:
        self._guarded.apply(logits)
        self.logits = logits.clone()
        info = self._info
        truncates = info.need_top_p_sampling or info.need_top_k_sampling or info.need_min_p_sampling
        tokens = sample_behind_nodes(
            logits, info, self._drafts, info.sampling_seed, truncates, info.need_min_p_sampling
        )
        leave_only(tokens, logits)


# --- penalties


class _Paths:
    """The accepted path of each request's last step, by its row in the pool of requests."""

    def __init__(self, rows: int, device: Any) -> None:
        self.tokens = torch.zeros(rows, 1, dtype=torch.int64, device=device)
        self.counts = torch.zeros(rows, dtype=torch.int64, device=device)
        #: the penalties of the running batch, if it has any
        self.penalties: Any = None

    def keep(self, rows: torch.Tensor, tokens: torch.Tensor, counts: torch.Tensor) -> None:
        missing = tokens.shape[1] - self.tokens.shape[1]
        if missing > 0:
            self.tokens = torch.nn.functional.pad(self.tokens, (0, missing))
        self.tokens[rows, : tokens.shape[1]] = tokens
        self.counts[rows] = counts.to(torch.int64)


def _paths(batch: ScheduleBatch) -> _Paths:
    pool: Any = batch.req_to_token_pool
    if not hasattr(pool, "kevlar_paths"):
        pool.kevlar_paths = _Paths(len(pool.req_to_token), batch.device)
    return pool.kevlar_paths


def count_accepted(batch: ScheduleBatch) -> None:
    """Count the tokens that the last step accepted. Call this at the start of a step, on its forward stream.

    The last accepted token has no drafts yet. It is the root of the next tree, and is counted with that tree.
    """
    if not counts_on_device(batch):
        return
    paths, info, rows = _paths(batch), batch.sampling_info, batch.req_pool_indices
    paths.penalties = None
    if batch.forward_mode.is_extend():
        # These rows may hold stale paths of the requests that used them before.
        new = len(batch.reqs) - len(batch.decoding_reqs or ())
        paths.counts[rows[:new]] = 0
    if info is not None and info.penalizer_orchestrator.is_required:
        orchestrator = info.penalizer_orchestrator
        if batch.forward_mode.is_decode():
            paths.penalties = orchestrator
        accepted = first_columns(paths.counts[rows], paths.tokens.shape[1])
        count_tokens(orchestrator.penalizers, paths.tokens[rows].where(accepted, -1))
        count_mixed_in(orchestrator, batch)
    paths.counts[rows] = 0


def _penalize(logits: torch.Tensor, orchestrator: Any, drafts: Any) -> None:
    """Apply to each node the penalties of the tokens before it, and of its own."""
    nodes = drafts.draft_token_num
    expanded = {}
    for kind, penalizer in orchestrator.penalizers.items():
        expanded[kind] = each = copy.copy(penalizer)
        for name in BY_TOKEN.get(kind, _LENGTHS) if penalizer.is_prepared() else ():
            setattr(each, name, getattr(penalizer, name).repeat_interleave(nodes, dim=0))
    sees = _ancestors(drafts.retrieve_next_token, drafts.retrieve_next_sibling)
    tokens = drafts.draft_token.long().view(-1, 1, nodes).where(sees, -1)
    count_tokens(expanded, tokens.view(-1, nodes))
    for each in expanded.values():
        if not each.is_multiplicative:
            each.apply(logits)
    for each in expanded.values():
        if each.is_multiplicative and each.is_prepared():
            apply_scaling_penalties(logits, each.get_scaling_penalties())


def _ancestors(next_token: torch.Tensor, next_sibling: torch.Tensor) -> torch.Tensor:
    """For each node of each tree, a mask of its ancestors and itself: (requests, nodes, nodes).

    Nodes come after their parents, and siblings come in order. A link is -1 if there is no such node.
    """
    requests, nodes = next_token.shape
    sees = torch.eye(nodes + 1, dtype=torch.bool, device=next_token.device).repeat(requests, 1, 1)
    every = torch.arange(requests, device=next_token.device)
    own = sees.clone()
    for node in range(nodes):
        # Writes for missing links (-1) go to the last row, which is dropped.
        child, sibling = next_token[:, node], next_sibling[:, node]
        sees[every, child] = sees[:, node] | own[every, child]
        sees[every, sibling] = (sees[:, node] & ~own[:, node]) | own[every, sibling]
    return sees[:, :nodes, :nodes]
