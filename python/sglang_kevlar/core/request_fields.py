"""The one table of what each request field does at a failover, for the server and both router modes.

The server's own scheduler restores a request's state from its delivered tokens, so it needs only `Field.server_error`.
An external worker gets those tokens as part of its prompt, and `Effect` says what that does to each field.

A field has one row for all APIs that know its name. A field without a row is never resumed as if it were exact, and
`test/unit/core/test_request_fields.py` fails until it has one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple


class Effect(Enum):
    """What becomes of a field when the delivered tokens are appended to the prompt."""

    #: The field does not depend on where the prompt ends.
    STATELESS = auto()
    #: The field belongs to one attempt, so the next attempt does not repeat it.
    PER_ATTEMPT = auto()
    #: The router computes the field's value for the rest of the response, or joins its data from both workers.
    ADJUSTED = auto()
    #: A worker can enter a grammar only at its start. So it gets the rest of the grammar, or generates the value again.
    GRAMMAR = auto()
    #: The worker keeps state about output tokens, and none about prompt tokens. Only a replay is exact.
    NEEDS_HISTORY = auto()
    #: The field asks for data about each output token, and that of the delivered tokens is lost. Only a chat can be
    #: replayed, because it sends such data last.
    LOST_DATA = auto()
    #: The field needs state that only the lost worker had.
    LOST_STATE = auto()


class Counts(Enum):
    """What a worker counts for a field. It counts no prompt tokens, so `router.shared.carry_over` makes up for them."""

    #: The field is a limit on the length of the response.
    OUTPUT_TOKENS = auto()
    #: The field is a penalty for each time that a token has occurred.
    OCCURRENCES = auto()


#: The key in ``custom_params`` for a limit on the length of the reasoning.
THINKING_BUDGET = "thinking_budget"


def _is_true(value: Any) -> bool:
    """A batch has one value for each prompt."""
    return any(value) if isinstance(value, list) else bool(value)


class Field(NamedTuple):
    effect: Effect
    #: whether a request with this value uses the field; tolerates invalid values
    is_used: Callable[[Any], bool] = _is_true
    #: what the router subtracts from the field, or sends in its place; None if the field counts nothing
    counts: Counts | None = None
    #: whether token mode resumes the field exactly all the same, because SGLang's own code runs in the router
    token_mode_adjusts: bool = False
    #: why the server's own scheduler cannot resume such a request, as a clause; empty if it can
    server_error: str = ""
    #: `is_used` for that error, if the server resumes some values
    server_is_used: Callable[[Any], bool] | None = None


def _rows(names: str, effect: Effect, **columns: Any) -> dict[str, Field]:
    return dict.fromkeys(names.split(), Field(effect, **columns))


def _is_given(value: Any) -> bool:
    return value is not None


def _is_not_one(value: Any) -> bool:
    return value not in (None, 1)


def _may_reason(value: Any) -> bool:
    return value not in (None, "closed")


def _has_more_than_a_budget(value: Any) -> bool:
    return isinstance(value, dict) and any(key != THINKING_BUDGET for key in value)


def _asks_for_watermark(value: Any) -> bool:
    """``value``: a JSON object, or SGLang's struct."""
    if hasattr(value, "__struct_fields__"):
        return value.enabled is not False
    return value.get("enabled") is not False if isinstance(value, dict) else value is not None


FIELDS: Mapping[str, Field] = {
    # ---- the prompt, and how it is rendered
    **_rows(
        """
        text input_text input_ids prompt messages model tools tool_choice parallel_tool_calls chat_template_kwargs
        continue_final_message reasoning_effort thinking task suffix lora_path lora_id lora_name sampling_params
        bidir_prefix_len decision_layout multi_item_delimiter_indices token_indices_to_pool token_type_ids
        """,
        Effect.STATELESS,
    ),
    **_rows(
        """
        image_data video_data audio_data modalities mm_inputs mm_hashes mm_content_hashes mm_routing_labels
        use_audio_in_video images_config video_config mm_processor_kwargs doc_split_options max_dynamic_patch
        min_dynamic_patch image_max_dynamic_patch video_max_dynamic_patch encoder_urls encoder_handoff
        need_wait_for_mm_inputs num_items_assigned
        """,
        Effect.STATELESS,
    ),
    "session_params": Field(
        Effect.LOST_STATE,
        server_error="it belongs to a session, whose state was in the lost group",
        server_is_used=_is_given,
    ),
    "input_embeds": Field(
        Effect.LOST_STATE,
        _is_given,
        server_error="input embeddings cannot be combined with generated tokens in one prefill",
    ),
    "positional_embed_overrides": Field(
        Effect.LOST_STATE, _is_given, server_error="embedding overrides are not carried over"
    ),
    # The prompt grows by search results, which the client does not get.
    "web_search_options": Field(Effect.LOST_DATA, _is_given),
    # ---- sampling
    **_rows("temperature top_p top_k min_p logit_bias seed sampling_seed ignore_eos best_of", Effect.STATELESS),
    **_rows("n require_reasoning", Effect.ADJUSTED),
    # These depend on the exact token at which reasoning begins and ends, which only token mode knows.
    "initial_reasoning_state": Field(Effect.NEEDS_HISTORY, _may_reason, token_mode_adjusts=True),
    "ignore_stop_in_reasoning": Field(Effect.NEEDS_HISTORY, token_mode_adjusts=True),
    "frequency_penalty": Field(Effect.ADJUSTED, counts=Counts.OCCURRENCES),
    "presence_penalty": Field(Effect.NEEDS_HISTORY),
    "repetition_penalty": Field(Effect.NEEDS_HISTORY, _is_not_one),
    "custom_logit_processor": Field(Effect.NEEDS_HISTORY),
    # A worker does not watermark a context again that has occurred in the output.
    "watermark": Field(Effect.NEEDS_HISTORY, _asks_for_watermark),
    # Its `THINKING_BUDGET` is adjusted. SGLang's other keys describe the reasoning, which only token mode follows.
    "custom_params": Field(Effect.NEEDS_HISTORY, _has_more_than_a_budget, token_mode_adjusts=True),
    "max_thinking_tokens": Field(Effect.ADJUSTED),  # another spelling of that budget
    "beam_width": Field(
        Effect.LOST_STATE, _is_not_one, server_error="beam search keeps unsent hypotheses in the scheduler"
    ),
    **_rows("json_schema regex ebnf structural_tag", Effect.GRAMMAR),
    **_rows("response_format ebnf_full_assistant", Effect.ADJUSTED),  # another spelling of a grammar, and its option
    # ---- the end of a response
    **_rows(
        "max_new_tokens max_tokens max_completion_tokens min_new_tokens min_tokens",
        Effect.ADJUSTED,
        counts=Counts.OUTPUT_TOKENS,
    ),
    **_rows(
        """
        stop stop_strs stop_str_max_len stop_regex stop_regex_strs stop_regex_max_len stop_token_ids no_stop_trim
        stop_token_ids_only use_remaining_context
        """,
        Effect.ADJUSTED,
    ),
    # ---- the output
    **_rows(
        """
        stream stream_interval stream_reasoning separate_reasoning skip_special_tokens spaces_between_special_tokens
        return_cached_tokens_details return_spec_tokens_details routed_experts_start_len sampling_logprobs_mode
        """,
        Effect.STATELESS,
    ),
    **_rows(
        """
        echo stream_options logprobs top_logprobs return_logprob logprob_start_len top_logprobs_num token_ids_logprob
        return_text_in_logprobs return_token_ids return_prompt_token_ids
        """,
        Effect.ADJUSTED,
    ),
    "token_ids_logprob_rows": Field(Effect.NEEDS_HISTORY),
    "return_hidden_states": Field(
        Effect.LOST_DATA,
        server_error="hidden states of the delivered tokens were in the lost group",
        server_is_used=lambda value: value is True,  # "last" needs only the last token
    ),
    **_rows(
        """
        return_routed_experts return_indexer_topk return_sampling_mask return_sampling_logprobs
        return_activation_monitors aux_output_keys
        """,
        Effect.LOST_DATA,
    ),
    **_rows(
        """
        return_entropy return_bytes return_meta_info return_input_ids_in_sglext return_output_ids_in_sglext
        return_flat_raw_top_logprobs return_flat_raw_top_logprobs_b64 return_flat_raw_output_top_logprobs
        return_flat_raw_sampling_mask return_flat_raw_sampling_mask_b64
        """,
        Effect.LOST_DATA,
        token_mode_adjusts=True,
    ),
    # ---- scheduling, caching and observability
    **_rows(
        """
        priority extra_key cache_salt kv_hints session_id routed_dp_rank data_parallel_rank routing_key conversation_id
        background user custom_labels log_metrics no_logs external_trace_header received_time http_worker_ipc
        is_normalized bootstrap_pair_key decode_tp_size
        """,
        Effect.STATELESS,
    ),
    **_rows("rid bootstrap_host bootstrap_port bootstrap_room disagg_prefill_dp_rank", Effect.PER_ATTEMPT),
}

_NAMES = {effect: tuple(name for name, row in FIELDS.items() if row.effect is effect) for effect in Effect}
_SERVER_ERRORS = {name: row for name, row in FIELDS.items() if row.server_error}

GRAMMARS = _NAMES[Effect.GRAMMAR]
PER_ATTEMPT = _NAMES[Effect.PER_ATTEMPT]

#: A request's value of a field, or None.
Lookup = Callable[[str], Any]


def lookup_in(message: Any) -> Lookup:
    """For SGLang's tokenized request, which has some of the fields in its ``sampling_params``, and lacks others.

    A field that SGLang renames is not missed: its new name is unlisted, and `upstream.state` fails closed for those.
    """
    return lambda name: getattr(message, name, getattr(message.sampling_params, name, None))


def counting(counts: Counts) -> tuple[str, ...]:
    """The names of the fields for which a worker counts this."""
    return tuple(name for name, row in FIELDS.items() if row.counts is counts)


def first_used(value_of: Lookup, *effects: Effect, in_token_mode: bool = False) -> str:
    """The name of the first field with one of ``effects`` that a request uses, or an empty string."""
    return next((name for effect in effects for name in _used(value_of, effect, in_token_mode)), "")


def _used(value_of: Lookup, effect: Effect, in_token_mode: bool) -> Iterator[str]:
    for name in _NAMES[effect]:
        row = FIELDS[name]
        if row.is_used(value_of(name)) and not (in_token_mode and row.token_mode_adjusts):
            yield name


def needing_history(
    value_of: Lookup, worker_flags: Mapping[str, Any], is_greedy: bool, in_token_mode: bool = False
) -> list[str]:
    """The fields with `Effect.NEEDS_HISTORY` that a request uses. A worker may watermark it without being asked to."""

    def with_worker_default(name: str) -> Any:
        if name != "watermark":
            return value_of(name)
        if is_greedy:  # a watermark changes only sampled tokens
            return None
        is_default = worker_flags.get("watermark_default_enabled") or worker_flags.get("watermark_enforce_all")
        return {} if value_of(name) is None and is_default else value_of(name)

    return list(_used(with_worker_default, Effect.NEEDS_HISTORY, in_token_mode))


def first_unlisted(request: Mapping[str, Any], declared: Collection[str] = ()) -> str:
    """The name of the first field without a row that a request uses, or an empty string.

    ``declared``: the fields that the worker reads, if it says so. It ignores all others.
    """
    unlisted = (name for name, value in request.items() if name not in FIELDS and value not in (None, {}, [], ""))
    return next((name for name in unlisted if not declared or name in declared), "")


def server_error(value_of: Lookup) -> str | None:
    """Why the server's own scheduler could not resume a request that has delivered tokens; None if it could."""
    for name, row in _SERVER_ERRORS.items():
        if (row.server_is_used or row.is_used)(value_of(name)):
            return row.server_error
    return None
