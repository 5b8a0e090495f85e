"""Ends a request that has no possible token, and lets the other requests of its batch go on.

Grammars, biases, penalties, logit processors and overflows can leave a request without a single token that could come
next. Upstream samples all requests of a batch in one call. For such a row that call raises an error, or on a GPU makes
the device unusable, and the scheduler ends with all its requests.

Here such a row gets a token that does not matter, and the sampled one is replaced by a marker in the result. This
travels with the tokens, so all ranks and stages find it in the same place, where each of them ends the request.

Nothing here waits for a GPU. Each step has a few more operations there, the largest of which read the logits once and
write them once. The hooks that differ between release lines are in each line's ``hooks_api``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import torch
from sglang.srt.managers.schedule_batch import FINISH_ABORT

from sglang_kevlar.core.resume_state import NON_FINITE_LOGITS
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.logit_processors import error_of, refuse_unreadable
from sglang_kevlar.upstream.slow_requests import grammar_of

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.sampling.sampling_params import SamplingParams

#: stands for the token that a request could not get
IMPOSSIBLE = -1
#: The same if a logit was NaN or infinite. Masks and biases keep that in every token that they allow, so the cause lies
#: in the model's raw logits: in the request's embeddings or adapter, or in corrupt KV.
NON_FINITE = -2
#: These logits decide against or for a token, whatever the model says. They are finite, so that a token that is
#: forbidden by one of them is still possible if everything else has minus infinity.
UNLIKELY, CERTAIN = -1e29, 1e29
#: A row without a smaller logit than this, in absolute terms, is impossible. SGLANG_SANITIZE_NAN_LOGITS=1 puts 1e30
#: where there was no finite number.
_LIMIT = 5e29
#: With this temperature all tokens that are not forbidden are equally likely, as with any higher one.
_HOTTEST = 1e20
#: With this repetition penalty, a likely token that was there before is certain, as with any smaller one.
_LEAST_PENALTY = 1e-20
#: what a model may not be able to compute with
_OWN = ("input_embeds", "lora_id")


# --- in the logits


def tame(params: SamplingParams) -> None:
    """Replace values with which ordinary logits would overflow."""
    params.temperature = min(params.temperature, _HOTTEST)
    params.repetition_penalty = max(params.repetition_penalty, _LEAST_PENALTY)
    if params.logit_bias:
        params.logit_bias = {token: min(bias, CERTAIN) for token, bias in params.logit_bias.items()}


def check_parameters(req: Req) -> None:
    """To be called before the request is queued."""
    tame(req.sampling_params)
    if contract.holds("logit-processor-guard"):
        refuse_unreadable(req)


def guard(logits: torch.Tensor) -> torch.Tensor | None:
    """Make a token possible in each row. Returns a marker for each row that had none, and 0 for the others.

    The result has the shape (rows, 1). It is None if all rows are good, but never on a GPU, where nobody waits to know.
    """
    peak = logits.amax(dim=-1, keepdim=True)
    possible = peak.abs() < _LIMIT  # also false for what is not a number
    if logits.device.type == "cpu" and possible.all():
        return None
    logits.masked_fill_(~possible, 0.0)
    return torch.where(peak < 0, IMPOSSIBLE, NON_FINITE).masked_fill_(possible, 0)


# --- in the result


def mark_results(model_worker: Any, when_sampled: Callable[[Any, Callable[[Any], None]], None]) -> None:
    """Let the results of ``model_worker`` have a marker where no token was possible.

    ``when_sampled`` is the function of `scheduler_api`.
    """
    forward = model_worker.forward_batch_generation

    def forward_and_mark(*args: Any, **options: Any) -> Any:
        result = forward(*args, **options)
        when_sampled(result, _mark)
        return result

    model_worker.forward_batch_generation = forward_and_mark


def _mark(result: Any) -> None:
    markers: torch.Tensor | None = getattr(result.logits_output, "kevlar_impossible", None)
    if markers is None or result.next_token_ids is None:
        return
    result.logits_output.kevlar_impossible = None  # upstream may use the object for another step
    # A new tensor, because the next pass may have been given this one.
    tokens = result.next_token_ids.clone().view(len(markers), -1)
    sampled = tokens[:, : markers.shape[1]]
    sampled.copy_(torch.where(markers < 0, markers, sampled))
    result.next_token_ids = tokens.view(-1)


def relay(original: Callable[..., None], scheduler: Any, batch: Any, future_indices: Any, result: Any) -> None:
    """The hook that runs in place of ``Scheduler._relay_forward_payload``, which gives the tokens to the next pass.

    That can look up tokens of the vocabulary only.
    """
    marked = result.next_token_ids
    if isinstance(marked, torch.Tensor):
        result.next_token_ids = marked.clamp(min=0)
    original(scheduler, batch, future_indices, result)
    result.next_token_ids = marked


# --- in the request


def end_impossible(original: Callable[..., bool], req: Req, new_tokens: Sequence[int]) -> bool:
    """The hook that runs in place of ``Req._check_vocab_boundary_finish``. Returns whether the request has ended."""
    if IMPOSSIBLE not in new_tokens and NON_FINITE not in new_tokens:
        return original(req, new_tokens)
    at, marker = next((at, token) for at, token in enumerate(new_tokens) if token < 0)
    end = len(req.output_ids) - len(new_tokens) + at
    for place in range(end, len(req.output_ids)):
        req.output_ids[place] = 0
    req.finished_len = end
    req.finished_reason = FINISH_ABORT(*_reason(req, end, marker))
    return True


def _reason(req: Req, length: int, marker: int) -> tuple[str, HTTPStatus, str]:
    """After NaN the status says who is to blame if a retry without cached KV fails too (`core.retry`)."""
    restrictions = [grammar_of(req)] if req.grammar is not None and marker == IMPOSSIBLE else []
    if req.sampling_params.logit_bias:
        restrictions.append("logit_bias")
    if req.custom_logit_processor:
        error = error_of(req)
        restrictions.append("custom_logit_processor" + (f" ({error})" if error else ""))
    where = f"after {length} token{'s' * (length > 1)} of the answer" if length else "at the beginning of the answer"
    if restrictions and marker == IMPOSSIBLE:
        exclude = "excludes" if len(restrictions) == 1 else "exclude"
        message = f"No token is possible {where}: the {' and '.join(restrictions)} of this request {exclude} all."
        return message, HTTPStatus.BAD_REQUEST, "BadRequestError"
    message = f"The model has computed something that is not a number {where}"
    if own := [*(name for name in _OWN if getattr(req, name) is not None), *restrictions]:
        return f"{message}, from the {' and '.join(own)} of this request.", HTTPStatus.BAD_REQUEST, NON_FINITE_LOGITS
    return f"{message}.", HTTPStatus.INTERNAL_SERVER_ERROR, NON_FINITE_LOGITS


def split_at_marker(tokens: int | list[int]) -> tuple[list[int], int] | None:
    """The tokens before the first marker, and that marker; None if there is none.

    A grammar would refuse a marker, and SGLang would then end the request with another reason.
    """
    listed = [tokens] if isinstance(tokens, int) else tokens
    return next(((listed[:at], token) for at, token in enumerate(listed) if token < 0), None)
