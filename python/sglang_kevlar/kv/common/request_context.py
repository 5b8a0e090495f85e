"""The tokens and the namespace that identify a request's KV."""

from __future__ import annotations

from array import array
from typing import TYPE_CHECKING, Any

from sglang.srt.managers.io_struct import TokenizedGenerateReqInput

from sglang_kevlar.kv.common.keys import Origin
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.worker.messages import is_audit_probe, resume_of

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req


def context_of(message: Any) -> tuple[Origin, array[int]] | None:
    """The origin and tokens that identify the KV of an incoming request. None if tokens do not determine its KV, or if
    the request is an audit of the KV that this group already has."""
    if not isinstance(message, TokenizedGenerateReqInput) or message.input_ids is None or is_audit_probe(message):
        return None
    if message.input_embeds is not None or message.positional_embed_overrides is not None:
        return None
    tokens = array("q", message.input_ids)
    if message.mm_inputs is not None:
        # Each image is replaced by pad values derived from its content, as in the radix tree.
        named = message.mm_inputs.build_padded_input_ids(tokens, message.mm_inputs.mm_items)
        if named is None:
            return None
        tokens = array("q", named)
    if (resume := resume_of(message)) is not None:
        tokens.extend(resume.output_ids)
    extra_key = message.extra_key
    if message.lora_id is not None:
        extra_key = (extra_key or "") + message.lora_id  # as Req does
    return (extra_key, message.cache_salt), tokens


def is_found_by_tokens(req: Req) -> bool:
    """Whether tokens alone determine the request's KV, and the client allows sharing it outside this process."""
    if req.input_embeds is not None or req.positional_embed_overrides is not None:
        return False
    if req.beam_group is not None or req.skip_radix_cache_insert or req.session is not None:
        return False
    return kv_api.is_keyed_by_tokens(req) and shares_kv(req.sampling_params)


def shares_kv(sampling_params: Any) -> bool:
    """Whether the client lets other groups find the KV of its request."""
    custom = sampling_params.custom_params
    return not (isinstance(custom, dict) and custom.get("kevlar_shadow") is False)


def tokens_of(req: Req, start: int, end: int) -> array[int]:
    """Tokens ``start`` to ``end`` of prompt and output."""
    prompt, output = req.origin_input_ids, req.output_ids
    length = len(prompt)
    if start >= length:
        tokens = output[start - length : end - length]
        return tokens if isinstance(tokens, array) else array("q", tokens)
    if end <= length:
        return array("q", prompt[start:end])
    return array("q", prompt[start:]) + array("q", output[: end - length])
