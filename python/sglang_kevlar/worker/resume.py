"""Takes in requests, also those that another group began, and puts these into the state that they had there.

This builds on upstream's retraction: when a scheduler runs out of memory, it takes a running request back, and later
prefills its prompt and output together and goes on behind the last token. A request from another group goes the same
way. But a retracted request is still the same Python object, and ours is new. So `apply_resume` sets everything else
that the object would have: offsets, lists of log-probs, and the state of grammar and reasoning.
"""

from __future__ import annotations

import copy
import logging
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

import torch
from sglang.srt.managers.io_struct import AbortReq, TokenizedEmbeddingReqInput, TokenizedGenerateReqInput
from sglang.srt.managers.schedule_batch import Req
from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.core.resumability import non_resumable_reason
from sglang_kevlar.core.resume_state import MOVED, ResumeState
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import kv_api, scheduler_api
from sglang_kevlar.upstream.sampling_guard import check_parameters
from sglang_kevlar.worker.forced_decode import ForcedDecode, ForcedOutputStreamer, first_forced
from sglang_kevlar.worker.guarded_requests import GuardedRequestsScheduler
from sglang_kevlar.worker.messages import ResumedGenerateReqInput, resume_of
from sglang_kevlar.worker.poison_bisect import Trial

logger = logging.getLogger(__name__)


class ResumingScheduler(GuardedRequestsScheduler):
    """Keeps with each request the message of which it was made."""

    _forced: ForcedDecode
    #: the message of which upstream is just making a request
    _arriving: Any = None
    #: requests that are computed alone, because one of them may be what ends this scheduler
    trial: Trial | None = None

    def handle_resumed_request(self, recv_req: ResumedGenerateReqInput) -> None:
        """Take in a request that another group began. If that fails, the request ends, and the scheduler goes on."""
        if reason := non_resumable_reason(recv_req):
            self._refuse_resume(recv_req, reason)
            return
        self.handle_generate_request(recv_req)

    def handle_generate_request(self, recv_req: TokenizedGenerateReqInput, **more: Any) -> None:
        with self._remembering(recv_req):
            super().handle_generate_request(recv_req, **more)

    def handle_embedding_request(self, recv_req: TokenizedEmbeddingReqInput, **more: Any) -> None:
        with self._remembering(recv_req):
            super().handle_embedding_request(recv_req, **more)

    @contextmanager
    def _remembering(self, message: Any) -> Iterator[None]:
        """Upstream makes a request of this message. It is kept with the request."""
        queued_for_grammar = len(self.grammar_manager.grammar_queue)
        self._arriving = message
        try:
            yield
        finally:
            self._arriving = None
        # If the request's grammar is still being compiled, upstream calls `_add_request_to_queue` later.
        for req in self.grammar_manager.grammar_queue[queued_for_grammar:]:
            req.kevlar_message, req.kevlar_resume = _to_try_again(message), resume_of(message)

    def _refuse_resume(self, recv_req: ResumedGenerateReqInput, reason: str) -> None:
        message = f"Request {recv_req.rid} cannot be continued after the loss of its worker group: {reason}."
        logger.error(message)
        finished_reason = {"type": "abort", "status_code": HTTPStatus.SERVICE_UNAVAILABLE, "message": message}
        self.ipc_channels.send_to_tokenizer.send_output(
            AbortReq(rid=recv_req.rid, finished_reason=finished_reason), recv_req
        )

    def _add_request_to_queue(self, req: Req, is_retracted: bool = False) -> None:
        check_parameters(req)
        resume = req.__dict__.pop("kevlar_resume", None)
        if self._arriving is not None:
            req.kevlar_message, resume = _to_try_again(self._arriving), resume_of(self._arriving)
        if self.trial is not None:
            self.trial.begin(req)
        if resume is None:
            self.find_context(req)
        elif req.to_finish is None:
            try:
                apply_resume(req, resume, self)
            except Exception as error:
                undo_resume(req)
                req.set_finish_with_abort(
                    f"Request {req.rid} cannot be continued after the loss of its worker group: {error}.",
                    status_code=HTTPStatus.SERVICE_UNAVAILABLE,
                    err_type="ServiceUnavailableError",
                )
        super()._add_request_to_queue(req, is_retracted)
        if resume is not None and self.waiting_queue and self.waiting_queue[-1] is req:
            self._move_to_front(req)

    def find_context(self, req: Req) -> None:
        """The radix tree is asked for the request's tokens next."""

    def _move_to_front(self, req: Req) -> None:
        """Queue the request before all new ones, because its client has a part of the answer already."""
        others = self.waiting_queue[:-1]
        position = next((i for i, queued in enumerate(others) if not queued.retracted_stain), len(others))
        scheduler_api.set_queue(self.waiting_queue, [*others[:position], req, *others[position:]])

    def _abort_on_queued_limit(self, recv_req: Req) -> bool:
        # --max-queued-requests limits new requests. One that a group has accepted before is never turned away, and no
        # request of a higher priority takes its place.
        if self.max_queued_requests is None or _was_accepted(recv_req):
            return False
        accepted = [req for req in self.waiting_queue if _was_accepted(req)]
        scheduler_api.set_queue(self.waiting_queue, [req for req in self.waiting_queue if not _was_accepted(req)])
        try:
            return bool(super()._abort_on_queued_limit(recv_req))
        finally:
            scheduler_api.set_queue(self.waiting_queue, [*accepted, *self.waiting_queue])

    # --- decoding the last delivered tokens again

    def get_output_streamer_class(self) -> type[SchedulerOutputStreamer]:
        return ForcedOutputStreamer

    def begin_forced_decode(self, req: Req) -> None:
        """If KV is missing for only a few delivered tokens, compute it by decoding (`worker.forced_decode`)."""
        # In float32, prefill and decode lead to the same tokens, and a prefill is faster.
        if self.model_config.dtype == torch.float32 or not self.spec_algorithm.is_none():
            return
        if not contract.holds("kv-reuse") or not kv_api.has_radix_core(self) or not kv_api.is_keyed_by_tokens(req):
            return
        if self.use_ngram_embedding:  # the model looks at the tokens that were sampled, not at those in their places
            return
        tokens = array("q", req.origin_input_ids) + req.output_ids
        key = RadixKey(tokens, req.extra_key, cache_salt=req.cache_salt)
        cached, _, _ = self.tree_cache.tree_core.match_full_device_prefix(key)
        kept = first_forced(req, cached)
        if kept is not None:
            self._forced.begin(req, kept)


def _was_accepted(req: Req) -> bool:
    """Whether this group or another one had begun the request, or let it wait."""
    return bool(req.retracted_stain) or req.rid.endswith(MOVED)


def _to_try_again(message: Any) -> Any:
    """What `worker.poison_bisect` may need. Features of images take much memory, and the request has them itself."""
    if message.mm_inputs is not None:
        message = copy.copy(message)
        message.mm_inputs = ()
    return message


class ResumeError(ValueError):
    """The request cannot be continued. The message goes to the client."""


def apply_resume(req: Req, resume: ResumeState, scheduler: ResumingScheduler) -> None:
    """Put ``req`` into the state that it had after ``resume.output_ids``.

    To be called for a new request that is about to be queued, and whose grammar is compiled. Raises ResumeError. After
    that, the request can only be ended (``set_finish_with_abort``).
    """
    output_ids = array("q", resume.output_ids)
    _check(req, output_ids, resume, scheduler)
    req.output_ids = output_ids
    if req.sampling_params.ignore_eos:
        req._check_token_based_finish(output_ids)  # notes the first ignored stop token, which the finish reason names
    if _is_complete(req):
        raise ResumeError("the delivered tokens already end the request")
    req.kevlar_resumed_context = len(req.origin_input_ids) + len(output_ids)
    scheduler.find_context(req)
    # This may take away the last tokens, which are then decoded again. So the lines below read `req.output_ids`.
    scheduler.begin_forced_decode(req)
    _replay_grammar(req, req.output_ids)
    # Upstream then treats the request as a retracted one: it does not count cached tokens a second time, so the
    # client's usage stays as it was reported.
    req.is_retracted = True
    req.retracted_stain = True
    req.cached_tokens = resume.cached_tokens
    req.cached_tokens_device = resume.cached_tokens
    # The client's metadata has averages over the whole answer.
    req.spec_correct_drafts_histogram = list(resume.correct_drafts)
    req.spec_verify_ct = sum(resume.correct_drafts)
    req.spec_num_correct_drafts = sum(right * steps for right, steps in enumerate(resume.correct_drafts))

    # The frontend gets only new token ids. The detokenizer of this group does not know the request yet, so it gets all
    # ids and sends the text from the beginning.
    req.send_token_offset = len(output_ids)
    if req.return_logprob:
        _skip_delivered_logprobs(req, len(output_ids))
    scheduler.batch_result_processor._maybe_update_reasoning_tokens(req, list(req.output_ids))


def undo_resume(req: Req) -> None:
    """Make ``req`` a fresh request again, so that an abort of it takes upstream's usual path."""
    req.output_ids = array("q")
    for name in ("kevlar_delivered", "kevlar_resumed_context"):
        req.__dict__.pop(name, None)
    req.finished_reason = None
    req.finished_len = None
    req.is_retracted = False
    req.retracted_stain = False
    req.send_token_offset = 0


def _check(req: Req, output_ids: array[int], resume: ResumeState, scheduler: ResumingScheduler) -> None:
    delivered = len(output_ids)
    if delivered == 0:
        raise ResumeError("nothing was delivered")
    if scheduler.dllm_config is not None:
        raise ResumeError("diffusion language models do not generate token by token")
    if min(output_ids) < 0 or max(output_ids) >= scheduler.model_config.vocab_size:
        raise ResumeError("a delivered token is outside the vocabulary")
    if delivered >= req.sampling_params.max_new_tokens:
        raise ResumeError(
            f"{delivered} tokens were delivered, but this group allows it max_new_tokens="
            f"{req.sampling_params.max_new_tokens}"
        )
    wants_prompt_logprobs = req.return_logprob and 0 <= req.logprob_start_len < len(req.origin_input_ids)
    if wants_prompt_logprobs and not resume.input_logprobs_sent:
        raise ResumeError("its prompt log-probs were not delivered with its first token")


def _is_complete(req: Req) -> bool:
    """Whether the request ended with its last delivered token, so that there is nothing to continue."""
    # These are the checks of upstream's `update_finish_state`, which would also change tokens.
    if not req._check_str_based_finish():
        req._check_token_based_finish(req.output_ids[-1:])
    return bool(req.finished())


def _replay_grammar(req: Req, output_ids: array[int]) -> None:
    grammar: Any = req.grammar
    if grammar is None:
        return
    for index, token in enumerate(output_ids):
        # As when decoding, tokens behind the end of the grammar may be any.
        if grammar.is_terminated():
            return
        try:
            grammar.accept_token(token)
        except ValueError as error:
            raise ResumeError(f"the grammar does not accept delivered token {index} of {len(output_ids)}") from error


def _skip_delivered_logprobs(req: Req, delivered: int) -> None:
    logprob = req.logprob
    # Upstream's output streamer reads these lists from the first new token on, so the entries before it may be empty.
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

    # The client got the log-probs of the prompt with the first token, so none are needed: that is -1. Any position in
    # the prompt would also ask for those of the delivered tokens, and fail an assertion in upstream. With -1, the
    # prefill can also use the whole cached prefix.
    req.logprob_start_len = -1
    req.input_logprob_sent = True
