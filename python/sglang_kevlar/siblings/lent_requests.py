"""Reads the requests that borrowers send, and trusts none of them.

A lent request is already tokenized, so it has not passed this server's checks of a client's request. It gets them here:
the request is built anew from the fields that are listed below, and SGLang validates those as for ``/generate``. A
request that uses any other field is refused, and waits for its own replica.
"""

from __future__ import annotations

from array import array
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

import msgspec
from sglang.srt.managers.io_struct import (
    EmbeddingReqInput,
    GenerateReqInput,
    TokenizedEmbeddingReqInput,
    TokenizedGenerateReqInput,
)

from sglang_kevlar.cluster import wire
from sglang_kevlar.core.resumability import non_resumable_reason
from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest, TokenizedRequest
from sglang_kevlar.server.message_validation import check_request
from sglang_kevlar.server.request_validation import check_generates, check_vocabulary
from sglang_kevlar.siblings.lender import Client, LacksAdapterError
from sglang_kevlar.worker.messages import REQUESTS, resume_of

#: `KevlarTokenizerManager`
Manager: TypeAlias = Any

#: A client sets these itself, and SGLang validates them.
_VALIDATED_BY_SGLANG = frozenset(
    """
    stream return_logprob logprob_start_len top_logprobs_num token_ids_logprob return_hidden_states
    custom_logit_processor return_sampling_mask return_routed_experts routed_experts_start_len return_indexer_topk
    multi_item_delimiter_indices token_indices_to_pool dimensions return_pooled_hidden_states extra_key cache_salt
    return_sampling_logprobs
    """.split()  # noqa: SIM905 - a list of that would be longer
)
#: Any value of the declared type is harmless, or this module checks it.
_PASSED_ON = frozenset(
    """
    input_ids mm_inputs token_type_ids sampling_params lora_id lora_name priority routing_key require_reasoning no_logs
    return_flat_raw_top_logprobs sampling_logprobs_mode encoding_format initial_reasoning_state
    """.split()  # noqa: SIM905 - a list of that would be longer
)
#: They concern only the borrower, or are hints that change no output.
_DROPPED = frozenset(
    """
    rid input_text http_worker_ipc resume routed_dp_rank session_id kv_hints mm_routing_labels bootstrap_room
    """.split()  # noqa: SIM905 - a list of that would be longer
)
#: the fields of ``SamplingParams`` that its ``normalize`` derives from others
_DERIVED = frozenset({"stop_strs", "stop_regex_strs", "stop_str_max_len", "stop_regex_max_len", "is_normalized"})
#: No speculative algorithm accepts more tokens in a step.
MAX_DRAFT_TOKENS = 1024


class LentRequests:
    def __init__(self, manager: Manager, failover: SglangFailover) -> None:
        self._manager = manager
        self._failover = failover
        #: the bytes of each lent request with images, video or audio
        self._media: WeakKeyDictionary[SglangRequest, int] = WeakKeyDictionary()

    def open(self, payload: bytes, rid: str, group: int, client: Client) -> SglangRequest:
        """See `lender.OpenRequest`."""
        try:
            return self._open(payload, rid, group, client)
        except Exception as error:  # SGLang's checks raise various exceptions
            self._failover.journal.close(rid)
            if isinstance(error, ValueError):
                raise
            raise ValueError(f"{type(error).__name__}: {error}") from error

    def _open(self, payload: bytes, rid: str, group: int, client: Client) -> SglangRequest:
        failover, given = self._failover, wire.decode_request(payload)
        if not isinstance(given, REQUESTS):
            raise ValueError(f"{type(given).__name__} is not a request")
        message, resume = self._validated(given, rid), resume_of(given)
        if message.mm_inputs is not None:
            self._check_media(message, len(payload), client)
        if resume is not None:
            self._check_resume(message, resume)
        entry = failover.dispatcher.open_entry(
            rid,
            prompt_tokens=len(message.input_ids),
            max_new_tokens=message.sampling_params.max_new_tokens or 0,
            non_resumable_reason=None,
            bound_to=group,
            pinned_group=None,
            call=None,
        )
        request = SglangRequest(entry, message, None, failover.plan.kevlar.journal_interval)
        request.priority = failover.groups.queue_rules.priority_of(message.priority)
        if resume is not None:
            state = TakeoverState(cached_tokens=resume.cached_tokens, correct_drafts=resume.correct_drafts)
            failover.journal.take_over(entry, resume.output_ids, state)
        if client.has_key:
            failover.journal.mark_held(entry)  # its borrower has accepted it, so no limit of a queue refuses it
        if message.mm_inputs is not None:
            _ = request.blocks, request.digest()  # these read the features, and must not fail later
            self._media[request] = len(payload)
        return request

    def _validated(self, given: TokenizedRequest, rid: str) -> TokenizedRequest:
        manager, vocab_size = self._manager, self._manager.model_config.vocab_size
        kind = TokenizedGenerateReqInput if isinstance(given, TokenizedGenerateReqInput) else TokenizedEmbeddingReqInput
        message = kind(**{**_listed_fields(given, kind), "rid": rid})
        _check_tokens("input_ids", message.input_ids, vocab_size)
        _check_token_types(message)
        message.sampling_params = self._sampling_params(message.sampling_params)
        self._validate_as_call(message)
        check_request(message)
        check_vocabulary(message, vocab_size)
        check_generates(message, manager.is_generation)
        if kind is TokenizedGenerateReqInput and (reason := non_resumable_reason(message, self._failover.model)):
            raise ValueError(f"it could not be handed back: {reason}")
        adapters = manager.lora_registry.get_all_adapters().values() if manager.enable_lora else ()
        if message.lora_id is not None and message.lora_id not in {adapter.lora_id for adapter in adapters}:
            raise LacksAdapterError("this server does not have its LoRA adapter")
        return message

    def _sampling_params(self, given: Any) -> Any:
        """As SGLang makes them from a client's."""
        values = {name: value for name, value in msgspec.structs.asdict(given).items() if name not in _DERIVED}
        values |= {"stop": given.stop_strs or None, "stop_regex": given.stop_regex_strs or None}
        params = type(given)(**values)
        params.normalize(self._manager.tokenizer)
        params.verify(self._manager.model_config.vocab_size)
        return params

    def _validate_as_call(self, message: TokenizedRequest) -> None:
        kind = GenerateReqInput if isinstance(message, TokenizedGenerateReqInput) else EmbeddingReqInput
        values = {
            name: value for name, value in msgspec.structs.asdict(message).items() if name in _VALIDATED_BY_SGLANG
        }
        limit = {"max_new_tokens": message.sampling_params.max_new_tokens}
        input_ids = message.input_ids.tolist()
        call = kind(rid=message.rid, input_ids=input_ids, sampling_params=dict(limit), **values)
        call.normalize_batch_and_arguments()
        self._manager._validate_one_request(call, input_ids)
        is_cut = kind is GenerateReqInput and call.sampling_params != limit
        if is_cut or len(input_ids) < len(message.input_ids):  # --allow-auto-truncate
            raise ValueError("it is longer than this server's context")

    def _check_resume(self, message: TokenizedRequest, resume: ResumeState) -> None:
        """The scheduler checks the tokens against the request's grammar and its stops (`worker.resume`)."""
        _check_tokens("output_ids", resume.output_ids, self._manager.model_config.vocab_size)
        prompt_tokens, output_tokens = len(message.input_ids), len(resume.output_ids)
        if prompt_tokens + output_tokens > self._failover.groups.limits.present.max_req_len:
            raise ValueError("it is longer than this server's context")
        has_valid_drafts = all(0 <= steps <= output_tokens for steps in resume.correct_drafts[:MAX_DRAFT_TOKENS])
        if not has_valid_drafts or len(resume.correct_drafts) > MAX_DRAFT_TOKENS:
            raise ValueError("correct_drafts: it is out of range")
        if not 0 <= resume.cached_tokens <= prompt_tokens + output_tokens:
            raise ValueError("cached_tokens: it is out of range")

    def _check_media(self, message: TokenizedRequest, size: int, client: Client) -> None:
        """Only the model can tell whether features are valid, so no client that has the API key may send any."""
        if self._manager.mm_processor is None:
            raise ValueError("this model takes no images, video or audio")
        if not client.is_member():
            raise ValueError("images, video and audio need the cluster key, or an address that --siblings lists")
        if size + sum(self._media.values()) > self._failover.plan.kevlar.media_memory << 20:
            raise ValueError("lent requests hold all --media-memory")
        for item in message.mm_inputs.mm_items:
            has_features = item.feature is not None or item.precomputed_embeddings is not None
            is_in_prompt = all(0 <= first <= last < len(message.input_ids) for first, last in item.offsets or ())
            if not has_features or not is_in_prompt:
                raise ValueError("mm_inputs: an item has no features, or is outside the prompt")


def _listed_fields(given: TokenizedRequest, kind: type[msgspec.Struct]) -> dict[str, Any]:
    values = {}
    for field in msgspec.structs.fields(kind):
        value, default = getattr(given, field.name), None if field.required else field.default
        if field.name in _VALIDATED_BY_SGLANG or field.name in _PASSED_ON:
            values[field.name] = value
        elif field.name in _DROPPED or value is None or value == default:
            values[field.name] = default
        else:
            raise ValueError(f"a request with {field.name} is not lent")
    return values


def _check_tokens(name: str, tokens: object, vocab_size: int) -> None:
    if not isinstance(tokens, array) or tokens.typecode != "q" or not tokens:
        raise ValueError(f"{name}: it must be an array of tokens")
    if min(tokens) < 0 or max(tokens) >= vocab_size:
        raise ValueError(f"{name}: the model's vocabulary has the tokens 0 to {vocab_size - 1}")


def _check_token_types(message: TokenizedRequest) -> None:
    """A tokenizer marks the second text of a pair with 1."""
    types = message.token_type_ids
    if types is not None and (len(types) != len(message.input_ids) or not {*types} <= {0, 1}):
        raise ValueError("token_type_ids: each token must have the type 0 or 1")
