"""Aborts a request that has no valid next token, without affecting the rest of its batch.

Grammars, biases, penalties, logit processors and overflows can mask every token of a request. SGLang samples all
requests of a batch in one call. For such a row that call raises an exception, or on a GPU leaves the device unusable,
and the scheduler crashes with all its requests.

Here such a row samples an arbitrary token, which is replaced by a marker in the result. The marker travels with the
tokens, so all ranks and pipeline stages see it at the same position, and abort the request there.

Nothing here synchronizes with a GPU. Each step launches two kernels (`sampling_kernel`), one of which reads the logits
once. `adapter.hooks_api` has the hooks into SGLang's sampler.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from http import HTTPStatus
from types import ModuleType
from typing import TYPE_CHECKING, Any

import torch
from sglang.srt.managers.schedule_batch import FINISH_ABORT

from sglang_kevlar.core.resume_state import NON_FINITE_LOGITS
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.draft_sampling import first_columns
from sglang_kevlar.upstream.logit_processors import error_of, refuse_unreadable
from sglang_kevlar.upstream.request_hooks import add_hook
from sglang_kevlar.upstream.sampling_markers import IMPOSSIBLE, MAX_ABS_LOGIT, NON_FINITE
from sglang_kevlar.upstream.slow_requests import grammar_of

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.sampling.sampling_params import SamplingParams

#: Logits that suppress or force a token, whatever the model predicts. They are finite, so that a suppressed token can
#: still be sampled if all others are at minus infinity.
UNLIKELY, CERTAIN = -1e29, 1e29
#: At this temperature all unmasked tokens are equally likely, as at any higher one.
_MAX_TEMPERATURE = 1e20
#: With this repetition penalty, a likely token that has already appeared is certain, as with any smaller one.
_MIN_REPETITION_PENALTY = 1e-20
#: request inputs that can make the model compute NaN
_CLIENT_SUPPLIED_INPUTS = ("input_embeds", "lora_id")


# --- in the logits


def clamp_sampling_params(params: SamplingParams) -> None:
    """Clamp sampling parameters that would make ordinary logits overflow."""
    params.temperature = min(params.temperature, _MAX_TEMPERATURE)
    params.repetition_penalty = max(params.repetition_penalty, _MIN_REPETITION_PENALTY)
    if params.logit_bias:
        params.logit_bias = {token: min(bias, CERTAIN) for token, bias in params.logit_bias.items()}


def check_parameters(req: Req) -> None:
    """Clamp and validate the request's sampling parameters. Call this before the request is queued."""
    clamp_sampling_params(req.sampling_params)
    if contract.holds("logit-processor-guard"):
        refuse_unreadable(req)


def guard(logits: torch.Tensor) -> torch.Tensor | None:
    """Make every row safe to sample. Returns a marker for each row that had no valid token, and 0 for the others.

    The result has the shape (rows, 1). On a CPU, None stands for all zeros; on a GPU that test would need a sync.
    """
    if not logits.is_cpu and has_kernels() and logits.dim() == 2 and logits.stride(1) == 1 and logits.numel():
        return kernels().guard(logits)
    return guard_with_torch(logits)


def guard_with_torch(logits: torch.Tensor) -> torch.Tensor | None:
    peak = logits.amax(-1)
    if logits.is_cpu and logits.dim() == 2 and sum(map(abs, peak.tolist())) < MAX_ABS_LOGIT:
        return None
    peak = peak.unsqueeze(-1)
    possible = peak.abs() < MAX_ABS_LOGIT  # also false for NaN
    logits.masked_fill_(~possible, 0.0)
    return torch.where(peak < 0, IMPOSSIBLE, NON_FINITE).masked_fill_(possible, 0)


def guard_shard(logits: torch.Tensor, group: Any) -> torch.Tensor:
    """Like `guard`, for a rank's part of the vocabulary. A collective call in ``group``, whose ranks must abort alike.

    SGLang shards only logits that no request has restricted, so a row can be non-finite, but never impossible.
    """
    is_finite = logits.amax(dim=-1, keepdim=True) < MAX_ABS_LOGIT
    is_invalid = group.all_reduce((~is_finite).float()) > 0
    logits.masked_fill_(is_invalid, 0.0)
    return is_invalid * NON_FINITE


def has_kernels() -> bool:
    """For tensors on a GPU. A step asks ``Tensor.is_cpu`` first, which is much cheaper than ``Tensor.device.type``."""
    return bool(torch.version.cuda) and contract.holds("sampling-kernel")


@cache
def kernels() -> ModuleType:
    """This imports Triton."""
    from sglang_kevlar.upstream import sampling_kernel

    return sampling_kernel


# --- in the result


def mark_results(model_worker: Any) -> None:
    """Wrap ``model_worker`` so that its results carry a marker for each row without a valid token."""
    forward = model_worker.forward_batch_generation

    def forward_and_mark(*args: Any, **options: Any) -> Any:
        result = forward(*args, **options)
        _mark(result)
        return result

    model_worker.forward_batch_generation = forward_and_mark
    # By name, because only a server with DFLY should import that module.
    if type(model_worker).__name__ == "HY4DFlyWorkerV2":
        _guard_greedy_blocks(model_worker)


def _guard_greedy_blocks(model_worker: Any) -> None:
    """This worker verifies its drafts by an argmax, with neither the sampler nor the sampling pipeline."""
    verify, decode = model_worker._verify, model_worker._forward_decode

    def verify_and_guard(*args: Any) -> Any:
        target, *others = verify(*args)
        if contract.holds("sampling-guard"):
            target.logits_output.kevlar_block_markers = guard(target.logits_output.next_token_logits)
        return target, *others

    def decode_and_keep_markers(*args: Any) -> Any:
        result = decode(*args)
        keep_accepted_markers(result.logits_output, result.accept_lens)
        return result

    model_worker._verify, model_worker._forward_decode = verify_and_guard, decode_and_keep_markers


def keep_accepted_markers(logits_output: Any, accept_lens: torch.Tensor) -> None:
    """After a block of drafts is verified. The rows after a rejected draft yield no token, so they abort no request."""
    if (markers := vars(logits_output).pop("kevlar_block_markers", None)) is not None:
        markers = markers.view(len(accept_lens), -1)
        logits_output.kevlar_impossible = markers * first_columns(accept_lens, markers.shape[1])


def _mark(result: Any) -> None:
    markers: torch.Tensor | None = getattr(result.logits_output, "kevlar_impossible", None)
    if markers is None or result.next_token_ids is None:
        return
    result.logits_output.kevlar_impossible = None  # SGLang may reuse the object for another step
    # The markers go into a copy, because the next forward pass may already hold this tensor.
    tokens = result.kevlar_unmarked = result.next_token_ids
    if not tokens.is_cpu and has_kernels() and tokens.is_contiguous() and markers.is_contiguous() and markers.numel():
        result.next_token_ids = kernels().mark(tokens, markers)
    else:
        result.next_token_ids = mark_with_torch(tokens, markers)


def mark_with_torch(tokens: torch.Tensor, markers: torch.Tensor) -> torch.Tensor:
    """A copy of ``tokens``, which has the same number for each row of ``markers``, and at least as many."""
    marked = tokens.clone().view(len(markers), -1)
    sampled = marked[:, : markers.shape[1]]
    sampled.copy_(torch.where(markers < 0, markers, sampled))
    return marked.view(-1)


def unmarked_tokens(result: Any) -> torch.Tensor | None:
    """What the next forward pass gets in place of the result's tokens; None if it gets those."""
    return getattr(result, "kevlar_unmarked", None)


def relay(original: Callable[..., None], scheduler: Any, batch: Any, rows: Any, result: Any) -> None:
    """The hook around ``Scheduler._relay_forward_payload``, which hands the tokens to the next forward pass.

    That pass can embed only tokens of the vocabulary, so the markers are hidden from it.
    """
    marked = result.next_token_ids
    result.next_token_ids = getattr(result, "kevlar_unmarked", marked)
    original(scheduler, batch, rows, result)
    result.next_token_ids = marked


# --- in the request


def watch_for_markers(reqs: Sequence[Req], tokens: list[int]) -> None:
    """If a batch's new ``tokens`` have a marker, let it abort its request. Call this before SGLang processes them."""
    # Not `contract.holds`: a pass in flight may have a marker after the guard was switched off.
    if (IMPOSSIBLE in tokens or NON_FINITE in tokens) and not contract.moved("sampling-guard"):
        for req in reqs:
            add_hook(req, "_check_vocab_boundary_finish", end_impossible)


def end_impossible(original: Callable[..., bool], req: Req, new_tokens: Sequence[int]) -> bool:
    """The hook around ``Req._check_vocab_boundary_finish``. Returns whether the request has finished."""
    if IMPOSSIBLE not in new_tokens and NON_FINITE not in new_tokens:
        return original(req, new_tokens)
    at, marker = next((at, token) for at, token in enumerate(new_tokens) if token < 0)
    end = len(req.output_ids) - len(new_tokens) + at
    for position in range(end, len(req.output_ids)):
        req.output_ids[position] = 0
    req.finished_len = end
    req.finished_reason = FINISH_ABORT(*_reason(req, end, marker))
    return True


def _reason(req: Req, length: int, marker: int) -> tuple[str, HTTPStatus, str]:
    """Build the abort reason. After NaN, its status applies if a retry without cached KV fails too (`core.retry`)."""
    restrictions = [grammar_of(req)] if req.grammar is not None and marker == IMPOSSIBLE else []
    if req.sampling_params.logit_bias:
        restrictions.append("logit_bias")
    if req.custom_logit_processor:
        error = error_of(req)
        restrictions.append("custom_logit_processor" + (f" ({error})" if error else ""))
    where = f"after {length} output token{'s' * (length > 1)}" if length else "at the start of the output"
    if restrictions and marker == IMPOSSIBLE:
        exclude = "excludes" if len(restrictions) == 1 else "exclude"
        message = f"No token is possible {where}: the {' and '.join(restrictions)} of this request {exclude} all."
        return message, HTTPStatus.BAD_REQUEST, "BadRequestError"
    message = f"The model computed a logit that is infinite or not a number {where}"
    if suspects := [*(name for name in _CLIENT_SUPPLIED_INPUTS if getattr(req, name) is not None), *restrictions]:
        return (
            f"{message}, from the {' and '.join(suspects)} of this request.",
            HTTPStatus.BAD_REQUEST,
            NON_FINITE_LOGITS,
        )
    return f"{message}.", HTTPStatus.INTERNAL_SERVER_ERROR, NON_FINITE_LOGITS


def split_at_marker(tokens: int | list[int]) -> tuple[list[int], int] | None:
    """The tokens before the first marker, and that marker; None if there is none.

    A grammar would reject a marker, and SGLang would then abort the request with a different reason.
    """
    listed = [tokens] if isinstance(tokens, int) else tokens
    return next(((listed[:at], token) for at, token in enumerate(listed) if token < 0), None)
