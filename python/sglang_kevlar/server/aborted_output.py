"""Completes the last output of a request that ends while no scheduler runs it.

SGLang builds that output as for a request that is aborted in a scheduler's queue, and relies on the scheduler for its
weight versions. Here the request may be held in the frontend, and may have tokens. Clients read the same fields of
every response, so it gets those that a scheduler would have sent.
"""

from __future__ import annotations

from typing import Any

from sglang.srt.managers.tokenizer_manager import ReqState

from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.upstream.adapter import outputs_api

#: the fields of ``meta_info`` with an entry for each output token
_PER_TOKEN_FIELDS = (
    "output_token_logprobs",
    "output_top_logprobs",
    "output_token_ids_logprobs",
    "output_token_sampling_mask",
    "output_token_sampling_logprobs",
    "output_sampling_mask_logprobs",
)


def complete(meta_info: dict[str, Any], request: SglangRequest, state: ReqState) -> None:
    _add_weight_versions(meta_info, request)
    if request.entry.delivered:
        _add_usage(meta_info, request, state)


def drop_repeated(output: dict[str, Any]) -> None:
    """SGLang repeats the text, the last token and all logprobs. An incremental stream's client would append them."""
    output.update(text="", output_ids=[])
    meta_info = output["meta_info"]
    meta_info.update({name: [] for name in _PER_TOKEN_FIELDS if name in meta_info})


def _add_weight_versions(meta_info: dict[str, Any], request: SglangRequest) -> None:
    """The spans cover exactly the tokens of the response. Those of an external worker are as of an earlier output."""
    tokens = meta_info["completion_tokens"]
    last_label = "" if request.ran_on is None else request.ran_on.identity.label
    label = request.identity.label or last_label or meta_info["weight_version"]
    first, *later = meta_info.get("weight_versions") or [{"version": label, "start": 0}]
    *earlier, last = first, *(span for span in later if span["start"] < tokens)
    meta_info["weight_versions"] = [*earlier, {**last, "end": tokens}]
    meta_info["weight_version"] = last["version"]


def _add_usage(meta_info: dict[str, Any], request: SglangRequest, state: ReqState) -> None:
    """What a scheduler reports of a request that it aborts while it runs."""
    usage = {
        "prompt_tokens": request.entry.prompt_tokens,
        "cached_tokens": request.entry.cached_tokens,
        "cached_tokens_details": None,
        "reasoning_tokens": min(request.reasoning_tokens, meta_info["completion_tokens"]),
        "num_retractions": 0,
        "dp_rank": None,
        **outputs_api.last_usage(state),
    }
    for name, value in usage.items():
        meta_info.setdefault(name, value)
    meta_info["finish_reason"] = {"status_code": None, "err_type": None, **meta_info["finish_reason"]}
