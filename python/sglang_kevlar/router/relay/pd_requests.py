"""What PD disaggregation changes for a relayed request: only the prefill worker computes the prompt's log-probs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.workers.http import parsed

_PROMPT_LOGPROBS = ("input_token_logprobs", "input_top_logprobs", "input_token_ids_logprobs")


def why_refused(request: Mapping[str, Any]) -> str | None:
    """Why a pair of workers cannot serve this request in relay mode; None if it can."""
    sampling = request.get("sampling_params")
    given = [request, *(sampling if isinstance(sampling, list) else [sampling])]
    if any(isinstance(each, dict) and isinstance(each.get("n"), int) and each["n"] > 1 for each in given):
        return "n: must be 1 in relay mode, or the prefill and decode workers wait for each other"
    if request.get("echo") and request.get("logprobs") is not None:
        return "echo: in relay mode, a decode worker cannot return the prompt's log-probs; use /generate"
    return None


def wants_prompt_logprobs(path: str, request: Mapping[str, Any]) -> bool:
    return path == "/generate" and bool(request.get("return_logprob"))


def response_with_prompt_logprobs(body: bytes, prefilled: Any) -> bytes:
    """A decode worker's response to ``/generate``, completed from ``prefilled``, the prefill worker's."""
    response = parsed(body)
    for index, output in enumerate(response if isinstance(response, list) else [response]):
        _complete(output, prefilled, index)
    return msgspec.json.encode(response)


def events_with_prompt_logprobs(events: bytes, prefilled: Any) -> bytes:
    """`response_with_prompt_logprobs` for whole events of a stream."""
    return b"".join(
        sse.DONE if event is None else sse.encode(_complete(event, prefilled, event.get("index", 0)))
        for event in sse.decode(events)
    )


def _complete(output: dict[str, Any], prefilled: Any, index: int) -> dict[str, Any]:
    source = (prefilled[index] if isinstance(prefilled, list) else prefilled)["meta_info"]
    if "meta_info" in output:  # an error has none
        output["meta_info"].update({name: source[name] for name in _PROMPT_LOGPROBS if name in source})
    return output
