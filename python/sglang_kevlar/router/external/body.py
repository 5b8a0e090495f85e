"""Makes the body of a request to a plain SGLang server from what the frontend has made of the client's request.

A field is sent under its own name if it differs from SGLang's default. So an older server gets only what it has to
know, and no field of a newer SGLang is dropped. A field that the server's API does not have ends the request, by name.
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
from sglang_kevlar.router.external.server_info import ServerFacts
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.upstream.sampling_guard import tame

#: what `SamplingParams.normalize` makes of fields that clients give
_GIVEN_AS = {"stop_strs": "stop", "stop_regex_strs": "stop_regex"}
#: ``n`` is the frontend's work, which makes a request of each answer.
_OWN = {"n", "stop", "stop_regex", "stop_str_max_len", "stop_regex_max_len", "is_normalized"}
_DEFAULTS = SamplingParams()
_DEFAULT_VALUES = msgspec.structs.asdict(_DEFAULTS)

#: fields that `asked` handles, or that only this frontend needs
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
    "return_flat_raw_top_logprobs",  # the frontend makes that form
}
#: what the HTTP API has no field for, or answers in a form that cannot be put into a worker group's messages
_NOT_SENT = {"positional_embed_overrides", "return_sampling_mask"}
#: what upstream puts into fields that the client left out, beside their defaults
_LEFT_OUT: dict[str, tuple[object, ...]] = {"logprob_start_len": (-1,), "top_logprobs_num": (0,)}


def sampling(params: SamplingParams) -> dict[str, Any]:
    """The sampling parameters as a client gives them."""
    tame(params)
    given: dict[str, Any] = {"max_new_tokens": params.max_new_tokens}
    for name in params.__struct_fields__:
        value = getattr(params, name)
        if name not in _OWN and value != getattr(_DEFAULTS, name) and value not in ([], set()):
            given[_GIVEN_AS.get(name, name)] = sorted(value) if isinstance(value, set) else msgspec.to_builtins(value)
    return given


def explicit(given: Mapping[str, Any], server: ServerFacts) -> Mapping[str, Any]:
    """The ``given`` sampling parameters, and the defaults for which the server would put in its preferred values.

    The frontend has already applied ``--preferred-sampling-params`` to whatever the client left out.
    """
    preferred = server.info.get("preferred_sampling_params")
    if not isinstance(preferred, dict):
        return given
    return {**{name: value for name, value in _DEFAULT_VALUES.items() if name in preferred}, **given}


def _refuse(name: str) -> None:
    raise CannotSendError(f"{name}: not served through a plain SGLang server; send the request to one directly")


def asked(
    message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput, original: Any, server: ServerFacts
) -> dict[str, Any]:
    """The body without its tokens and sampling parameters. Raises CannotSendError.

    ``original``: the client's request, or None. It has images as the client gave them.
    """
    generates = isinstance(message, TokenizedGenerateReqInput)
    route, known = ("/generate", _names(GenerateReqInput)) if generates else ("/encode", _names(EmbeddingReqInput))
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
            or value in _LEFT_OUT.get(name, ())
        ):
            continue
        if name not in known or name in _NOT_SENT:
            _refuse(name)
        body[name] = msgspec.to_builtins(value)
    if message.lora_id is not None:
        body["lora_path"] = (original and original.lora_path) or messages_api.adapter_name(message)
    if message.mm_inputs is not None:
        body |= _media(original)
    if isinstance(original, GenerateReqInput):
        body |= _for_observability(original, server)
    if isinstance(original, EmbeddingReqInput) and original.is_cross_encoder_request:
        body = {"rid": message.rid, "text": original.text, "is_cross_encoder_request": True}
    missing = body.keys() - server.fields.get(route, body.keys())
    if missing:
        raise CannotSendError(f"{', '.join(sorted(missing))}: SGLang {server.version} does not know it")
    return body


def _for_observability(original: GenerateReqInput, server: ServerFacts) -> dict[str, Any]:
    """The fields that only the server's metrics and logs read, which SGLang does not send to a scheduler."""
    # A label that the server does not allow ends its HTTP process.
    allowed = server.info.get("tokenizer_metrics_allowed_custom_labels") or ()
    labels = original.custom_labels if isinstance(original.custom_labels, dict) else {}
    fields = {
        "custom_labels": {name: value for name, value in labels.items() if name in allowed} or None,
        "conversation_id": original.conversation_id,
        "log_metrics": None if original.log_metrics else False,
    }
    known = server.fields.get("/generate", fields)
    return {name: value for name, value in fields.items() if value is not None and name in known}


#: fields of a request with images, video or audio, with the prompt as its client gave it: the server puts in as many
#: tokens as an image takes
_MEDIA = """
    text input_ids image_data video_data audio_data modalities use_audio_in_video video_config max_dynamic_patch
    min_dynamic_patch image_max_dynamic_patch video_max_dynamic_patch images_config mm_processor_kwargs mm_hashes
    mm_content_hashes
""".split()  # noqa: SIM905


def without_media(message: TokenizedGenerateReqInput) -> list[int]:
    """The prompt with one token in the place of each image, which stands for all that the image takes."""
    prompt = list(message.input_ids or ())
    spans = [span for item in message.mm_inputs.mm_items for span in item.offsets or ()]
    for start, end in sorted(spans, reverse=True):
        del prompt[start + 1 : end + 1]
    return prompt


#: fields of one image that no server reads, beside its address
_NO_EFFECT = {"url", "detail", "content_hash"}


def _media(original: Any) -> dict[str, Any]:
    body: dict[str, Any] = {}
    given = {} if original is None else vars(original)
    for name in _MEDIA:
        value = given.get(name)  # embedding requests and older releases lack some
        if value is not None and value is not False:
            body[name] = _as_given(value)
    return body


def _as_given(value: Any) -> Any:
    """An image as clients write it: upstream's endpoints wrap some."""
    if isinstance(value, list | tuple):
        return [_as_given(one) for one in value]
    if isinstance(value, dict):
        return {name: _as_given(one) for name, one in value.items()}
    if isinstance(value, str | int | float | bool | None):
        return value
    if not isinstance(url := messages_api.media_url(value), str):
        raise CannotSendError(f"an image or the like as {type(value).__name__}: only its text or address can be sent")
    for name, more in vars(value).items():
        if more is not None and name not in _NO_EFFECT:
            _refuse(name)
    return url


@cache
def _names(kind: type) -> frozenset[str]:
    return frozenset(kind.__dataclass_fields__)  # type: ignore[attr-defined]


@cache
def _defaults(kind: type) -> dict[str, object]:
    return {field.name: field.default for field in msgspec.structs.fields(kind)}
