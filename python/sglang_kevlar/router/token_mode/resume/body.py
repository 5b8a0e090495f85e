"""Builds the body of a request to an external worker from the frontend's tokenized request.

A field is sent, under its own name, only if it differs from SGLang's default. So an older worker gets only the fields
that it needs, and no field of a newer SGLang is dropped. If the worker's API lacks a field, the request fails with an
error that names the field.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import (
    EmbeddingReqInput,
    GenerateReqInput,
    TokenizedEmbeddingReqInput,
    TokenizedGenerateReqInput,
)
from sglang.srt.sampling.sampling_params import SamplingParams

from sglang_kevlar.core.group_source import CannotSendError
from sglang_kevlar.router.workers.server_info import ServerFacts
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.upstream.sampling_guard import clamp_sampling_params

#: The client's name of each field that `SamplingParams.normalize` renames.
_API_NAMES = {"stop_strs": "stop", "stop_regex_strs": "stop_regex"}
#: Not sent. The frontend handles ``n`` by making one request for each choice.
_FRONTEND_ONLY = {"n", "stop", "stop_regex", "stop_str_max_len", "stop_regex_max_len", "is_normalized"}
_DEFAULTS = SamplingParams()
_DEFAULT_VALUES = msgspec.structs.asdict(_DEFAULTS)

#: Fields that `asked` handles separately, or that only this frontend needs.
_HANDLED = {
    "input_text",
    "input_ids",
    "mm_inputs",
    "sampling_params",
    "stream",
    "time_stats",
    "http_worker_ipc",
    "lora_id",
    "lora_name",
    "resume",
    "return_flat_raw_top_logprobs",  # the frontend builds this format
}
#: Fields that the HTTP API lacks, or whose results do not fit into a worker group's messages.
_NOT_SENT = {"positional_embed_overrides", "return_sampling_mask", "return_sampling_logprobs"}
#: Values other than the default that SGLang fills in when the client omits a field.
_OMITTED_VALUES: dict[str, tuple[object, ...]] = {"logprob_start_len": (-1,), "top_logprobs_num": (0,)}


def sampling(params: SamplingParams) -> dict[str, Any]:
    """The sampling parameters in the format of the HTTP API."""
    clamp_sampling_params(params)
    given: dict[str, Any] = {"max_new_tokens": params.max_new_tokens}
    for name in params.__struct_fields__:
        value = getattr(params, name)
        if name not in _FRONTEND_ONLY and value != getattr(_DEFAULTS, name) and value not in ([], set()):
            given[_API_NAMES.get(name, name)] = sorted(value) if isinstance(value, set) else msgspec.to_builtins(value)
    if "stop" not in given and "stop_regex" not in given:
        given.pop("ignore_stop_in_reasoning", None)  # the Messages API sets it for nearly every request
    return given


def explicit(given: Mapping[str, Any], server: ServerFacts) -> Mapping[str, Any]:
    """The ``given`` sampling parameters, plus the defaults that the worker would replace with its preferred values.

    The frontend has already applied ``--preferred-sampling-params`` to whatever the client omitted.
    """
    if not (preferred := server.preferred_params):
        return given
    return {**{name: value for name, value in _DEFAULT_VALUES.items() if name in preferred}, **given}


def _refuse(name: str) -> None:
    raise CannotSendError(f"{name}: not supported through the router; send the request to an external worker directly")


def asked(
    message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput, original: Any, server: ServerFacts
) -> dict[str, Any]:
    """The request body without tokens and sampling parameters. Raises CannotSendError.

    ``original``: the client's request, or None. It has the media as the client sent them.
    """
    generates = isinstance(message, TokenizedGenerateReqInput)
    route, request_type = ("/generate", GenerateReqInput) if generates else ("/encode", EmbeddingReqInput)
    body: dict[str, Any] = {}
    kind: type = type(message)
    for name, default in _defaults(kind).items():
        value = getattr(message, name)
        if (
            name in _HANDLED
            or (name == "token_type_ids" and not generates)
            or value is None
            or value is False
            or value == default
            or value in _OMITTED_VALUES.get(name, ())
        ):
            continue
        if name not in request_type.__dataclass_fields__ or name in _NOT_SENT:
            _refuse(name)
        body[name] = msgspec.to_builtins(value)
    if message.lora_id is not None:
        body["lora_path"] = (original and original.lora_path) or message.lora_name
    if message.mm_inputs is not None:
        body |= _media(original)
    if isinstance(original, GenerateReqInput):
        body |= _for_observability(original, server)
    if isinstance(original, EmbeddingReqInput) and original.is_cross_encoder_request:
        body = {"rid": message.rid, "text": original.text, "is_cross_encoder_request": True}
    return _for_release(body, route, server)


def _for_release(body: dict[str, Any], route: str, server: ServerFacts) -> dict[str, Any]:
    """Raises CannotSendError if the worker's release lacks a field that the request needs."""
    if server.is_before_1_0_2:
        # The frontend derives it for every chat. Such a worker follows ``require_reasoning``, as for its own chats.
        body.pop("initial_reasoning_state", None)
    missing = body.keys() - server.fields.get(route, body.keys())
    if missing:
        raise CannotSendError(f"{', '.join(sorted(missing))}: SGLang {server.version} does not support it")
    return body


def _for_observability(original: GenerateReqInput, server: ServerFacts) -> dict[str, Any]:
    """The fields that only the worker's metrics and logs read, and that SGLang does not send to a scheduler."""
    # A label that the worker does not allow crashes its HTTP process.
    allowed = server.info.get("tokenizer_metrics_allowed_custom_labels") or ()
    labels = original.custom_labels if isinstance(original.custom_labels, dict) else {}
    fields = {
        "custom_labels": {name: value for name, value in labels.items() if name in allowed} or None,
        "conversation_id": original.conversation_id,
        "log_metrics": None if original.log_metrics else False,
    }
    known = server.fields.get("/generate", fields)
    return {name: value for name, value in fields.items() if value is not None and name in known}


#: Fields of a multimodal request. They include the client's original prompt, because the worker expands each
#: placeholder into the tokens of its image, video or audio.
_MEDIA = """
    text input_ids image_data video_data audio_data modalities use_audio_in_video video_config max_dynamic_patch
    min_dynamic_patch image_max_dynamic_patch video_max_dynamic_patch images_config mm_processor_kwargs mm_hashes
    mm_content_hashes
""".split()  # noqa: SIM905


def with_media_placeholders(message: TokenizedGenerateReqInput) -> list[int]:
    """The prompt with the tokens of each media item collapsed into one placeholder."""
    prompt = list(message.input_ids or ())
    spans = [span for item in message.mm_inputs.mm_items for span in item.offsets or ()]
    for start, end in sorted(spans, reverse=True):
        del prompt[start + 1 : end + 1]
    return prompt


#: The URL of a media item, and its fields that no worker reads.
_NO_EFFECT = {"url", "detail", "content_hash"}


def _media(original: Any) -> dict[str, Any]:
    body: dict[str, Any] = {}
    given = {} if original is None else vars(original)
    for name in _MEDIA:
        value = given.get(name)  # embedding requests and older releases lack some
        if value is not None and value is not False:
            body[name] = _unwrapped(value)
    return body


def _unwrapped(value: Any) -> Any:
    """A media item as clients send it. SGLang's endpoints wrap some in objects."""
    if isinstance(value, list | tuple):
        return [_unwrapped(one) for one in value]
    if isinstance(value, dict):
        return {name: _unwrapped(one) for name, one in value.items()}
    if isinstance(value, str | int | float | bool | None):
        return value
    if not isinstance(url := messages_api.media_url(value), str):
        raise CannotSendError(f"cannot send media of type {type(value).__name__}: use a URL or base64 text")
    for name, more in vars(value).items():
        if more is not None and name not in _NO_EFFECT:
            _refuse(name)
    return url


@cache
def _defaults(kind: type) -> dict[str, object]:
    return {field.name: field.default for field in msgspec.structs.fields(kind)}
