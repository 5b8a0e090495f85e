"""Puts a request that another group began into the state that it had there.

This builds on SGLang's retraction: a scheduler that runs out of memory takes a running request back, later prefills its
prompt and output together, and continues after the last token. A resumed request takes the same path. But a retracted
request is still the same Python object, and a resumed one is new. So `apply_resume` sets everything else that the
object would have: output offsets, logprob lists, and the state of the grammar and of reasoning.
"""

from __future__ import annotations

import copy
import logging
from array import array
from collections.abc import Collection
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from sglang.srt.managers.io_struct import AbortReq
from sglang.srt.managers.schedule_batch import Req
from sglang.srt.utils.weight_versions import WeightVersionEvent

from sglang_kevlar.core.queue_rules import QueueRules
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX, ResumeState
from sglang_kevlar.core.version_spans import spans_of
from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.worker.blame import feature_of
from sglang_kevlar.worker.messages import ADMISSION_PROBE_RID, ResumedGenerateReqInput, is_probe

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)


class ResumeError(ValueError):
    """The request cannot be resumed. The message goes to the client."""


def resume_or_abort(req: Req, resume: ResumeState, scheduler: Scheduler) -> None:
    """`apply_resume`. If that fails, the request is marked to finish with an error, and the scheduler is unharmed."""
    try:
        apply_resume(req, resume, scheduler)
    except Exception as error:
        if feature_of(error) is not None:
            raise  # the group restarts without that feature, and the request resumes
        undo_resume(req)
        req.set_finish_with_abort(
            _cannot_resume(req.rid, error),
            status_code=HTTPStatus.SERVICE_UNAVAILABLE,
            err_type="ServiceUnavailableError",
        )


def refusal(message: ResumedGenerateReqInput, reason: str) -> AbortReq:
    """The reply to a request of a type that can never be resumed. Logs the reason."""
    text = _cannot_resume(message.rid, reason)
    logger.error(text)
    finished_reason = {"type": "abort", "status_code": HTTPStatus.SERVICE_UNAVAILABLE, "message": text}
    return AbortReq(rid=message.rid, finished_reason=finished_reason)


def _cannot_resume(rid: str, reason: object) -> str:
    return f"Request {rid} cannot be resumed on another worker group: {reason}."


def move_last_to_front(queue: Any) -> None:
    """Put a resumed request that was just queued before all new requests, because its client is in mid-response."""
    others, req = queue[:-1], queue[-1]
    position = next((i for i, queued in enumerate(others) if not queued.retracted_stain), len(others))
    scheduler_api.set_queue(queue, [*others[:position], req, *others[position:]])


def outranked(queue: Collection[Req], rules: QueueRules) -> list[Req]:
    """The waiting requests that must not start yet: those behind a resumed stream, and probes while a client waits.

    The order of the queue is not enough. SGLang skips a request that lacks a LoRA slot or whose KV is being prefetched,
    and those behind it would keep taking what it waits for. The probe of `worker.stuck_watch` goes before all.
    """
    probes = [req for req in queue if is_probe(req)]
    if any(req.rid == ADMISSION_PROBE_RID for req in probes):
        return [req for req in queue if req.rid != ADMISSION_PROBE_RID]
    if streams := [rules.priority_of(req.priority) for req in queue if is_resuming(req) and not is_probe(req)]:
        first = max(streams), True
        return [req for req in queue if is_probe(req) or (rules.priority_of(req.priority), is_resuming(req)) < first]
    return probes if len(probes) < len(queue) else []


def is_resuming(req: Req) -> bool:
    """Whether the request has come from another group with output, and has not run here yet."""
    return "kevlar_resumed_context" in req.__dict__


def was_accepted(req: Req) -> bool:
    """Whether this group or another one has run or queued the request before."""
    return bool(req.retracted_stain) or req.rid.endswith(MIGRATED_SUFFIX)


def apply_resume(req: Req, resume: ResumeState, scheduler: Scheduler) -> None:
    """Put ``req`` into the state that it had after ``resume.output_ids``.

    Call this for a new `Req` that is about to be queued, and whose grammar is compiled. Raises ResumeError; the request
    can then only be aborted (``set_finish_with_abort``).
    """
    output_ids = array("q", resume.output_ids)
    _check(req, output_ids, resume, scheduler)
    req.output_ids = output_ids
    if req.sampling_params.ignore_eos:
        req._check_token_based_finish(output_ids)  # records the first ignored stop token, for the finish reason
    if _is_complete(req, scheduler):
        raise ResumeError("the delivered tokens already finish the request")
    req.kevlar_resumed_context = len(req.origin_input_ids) + len(output_ids)
    scheduler.load_kv_for(req)
    # This may remove the last tokens, which are then decoded again. So the lines below read `req.output_ids`.
    scheduler.begin_forced_decode(req)
    _replay_grammar(req, req.output_ids)
    # SGLang then treats the request as retracted and does not count cached tokens a second time, so the usage stays as
    # it was reported to the client.
    req.is_retracted = True
    req.retracted_stain = True
    req.cached_tokens = resume.cached_tokens
    req.cached_tokens_device = resume.cached_tokens
    # The response's metadata has averages over all tokens, including those before the failover.
    req.spec_correct_drafts_histogram = list(resume.correct_drafts)
    req.spec_verify_ct = sum(resume.correct_drafts)
    req.spec_num_correct_drafts = sum(right * steps for right, steps in enumerate(resume.correct_drafts))
    # SGLang merges the last span with that of this group's tokens, if the version is still the same.
    spans = spans_of(resume.versions, len(output_ids))
    req.weight_version_events = [WeightVersionEvent(span.version, span.end) for span in spans]

    # The frontend gets only new token ids. This group's detokenizer does not know the request yet, so it gets all ids
    # and sends the text from the beginning.
    req.send_token_offset = len(output_ids)
    if req.return_logprob:
        _skip_delivered_logprobs(req, len(output_ids))
    scheduler.batch_result_processor._maybe_update_reasoning_tokens(req, list(req.output_ids))


def undo_resume(req: Req) -> None:
    """Make ``req`` a new request again, so that aborting it takes SGLang's usual path."""
    req.output_ids = array("q")
    for name in ("kevlar_delivered", "kevlar_resumed_context"):
        req.__dict__.pop(name, None)
    req.weight_version_events = []
    req.finished_reason = None
    req.finished_len = None
    req.is_retracted = False
    req.retracted_stain = False
    req.send_token_offset = 0


def _check(req: Req, output_ids: array[int], resume: ResumeState, scheduler: Scheduler) -> None:
    delivered = len(output_ids)
    if delivered == 0:
        raise ResumeError("no token was delivered")
    if scheduler.dllm_config is not None:
        raise ResumeError("diffusion language models do not generate token by token")
    if min(output_ids) < 0 or max(output_ids) >= scheduler.model_config.vocab_size:
        raise ResumeError("a delivered token is outside the vocabulary")
    if delivered >= req.sampling_params.max_new_tokens:
        raise ResumeError(
            f"{delivered} tokens were delivered, but this group limits the request to max_new_tokens="
            f"{req.sampling_params.max_new_tokens}"
        )
    wants_prompt_logprobs = req.return_logprob and 0 <= req.logprob_start_len < len(req.origin_input_ids)
    if wants_prompt_logprobs and not resume.input_logprobs_sent:
        raise ResumeError("its prompt log-probs were not delivered with its first token")


def _is_complete(req: Req, scheduler: Scheduler) -> bool:
    """Whether the last delivered token finishes the request, so that there is nothing to resume."""
    if req.sampling_params.stop_strs or req.sampling_params.stop_regex_strs:
        # A request may ignore its stops during reasoning. The reasoning state cannot go back for forced decoding, so
        # only a copy gets that of all delivered tokens.
        req = copy.copy(req)
        scheduler.batch_result_processor._maybe_update_reasoning_tokens(req, list(req.output_ids))
    # These are the checks of SGLang's `update_finish_state`, which would also modify the tokens.
    if not req._check_str_based_finish():
        req._check_token_based_finish(req.output_ids[-1:])
    return bool(req.finished())


def _replay_grammar(req: Req, output_ids: array[int]) -> None:
    grammar: Any = req.grammar
    if grammar is None:
        return
    for index, token in enumerate(output_ids):
        # As in decoding, any token is allowed after the grammar has terminated.
        if grammar.is_terminated():
            return
        try:
            grammar.accept_token(token)
        except ValueError as error:
            raise ResumeError(f"the grammar does not accept delivered token {index} of {len(output_ids)}") from error


def _skip_delivered_logprobs(req: Req, delivered: int) -> None:
    logprob = req.logprob
    # SGLang's output streamer reads these lists from the first new token on, so the entries before it may be empty.
    for name in (
        "output_token_logprobs_val",
        "output_token_logprobs_idx",
        "output_top_logprobs_val",
        "output_top_logprobs_idx",
        "output_token_ids_logprobs_val",
        "output_token_ids_logprobs_idx",
    ):
        setattr(logprob, name, [None] * len(req.output_ids))
    req.send_output_token_logprobs_offset = delivered

    # The client got the prompt logprobs with the first token, so none are needed, which is what -1 means. Any position
    # in the prompt would also ask for the logprobs of the delivered tokens, and fail an assertion in SGLang. With -1,
    # the prefill can also use the whole cached prefix.
    req.logprob_start_len = -1
    req.input_logprob_sent = True
