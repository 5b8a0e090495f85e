"""See `v1_0.frontend_api`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from sglang.srt.entrypoints import engine
from sglang.srt.entrypoints.openai.protocol import ResponsesRequest
from sglang.srt.managers import io_struct, tokenizer_manager

tokenizer_manager._REQUEST_STATE_WAIT_TIMEOUT = None


class TokenizerManager(tokenizer_manager.TokenizerManager):  # type: ignore[misc]
    def collect_token_metrics(self, state: Any, output: Any) -> None:
        self.collect_metrics(state, output, 0)


class Engine(engine.Engine):  # type: ignore[misc]
    def serialize_tensors_per_rank(self, tensors: Any, load_format: str | None) -> list[bytes]:
        return list(super()._serialize_tensors_per_rank(tensors, load_format))

    def _serialize_tensors_per_rank(self, tensors: Any, load_format: str | None) -> list[bytes]:
        return self.serialize_tensors_per_rank(tensors, load_format)


def pickles_messages() -> bool:
    return bool(io_struct._USE_PICKLE_IPC)


def encoded_media(inputs: Any) -> Any:
    return inputs


def tensor_readers(tp_size: int, pp_size: int) -> int:
    return tp_size


def guard_endpoints() -> None:
    # SGLang subtracts two from ``max_output_tokens`` of the Responses API, and then refuses a negative result.
    original = ResponsesRequest.to_sampling_params
    if hasattr(original, "__wrapped__"):
        return

    @functools.wraps(original)
    def to_sampling_params(self: ResponsesRequest, *args: Any, **kwargs: Any) -> dict[str, Any]:
        if self.max_output_tokens is not None and self.max_output_tokens < 1:
            raise ValueError(f"max_output_tokens must be at least 1, got {self.max_output_tokens}")
        params: dict[str, Any] = original(self, *args, **kwargs)
        if params["max_new_tokens"] is not None:
            params["max_new_tokens"] = max(0, params["max_new_tokens"])
        return params

    ResponsesRequest.to_sampling_params = to_sampling_params


def split_tool_parser_input(split: Callable[[str, str | None], list[str]]) -> None:
    from sglang.srt.function_call.function_call_parser import FunctionCallParser

    parse = FunctionCallParser.parse_stream_chunk
    if hasattr(parse, "__wrapped__"):
        return

    @functools.wraps(parse)
    def parse_stream_chunk(self: Any, chunk_text: str) -> tuple[str, list[Any]]:
        parsed = [parse(self, piece) for piece in split(chunk_text, self.detector.bot_token)]
        return "".join(text or "" for text, _ in parsed), [call for _, calls in parsed for call in calls]

    FunctionCallParser.parse_stream_chunk = parse_stream_chunk


def why_too_long(manager: Any, tokens: int, at_least: str) -> str | None:
    tokens, limit = tokens + manager.num_reserved_tokens, manager.model_config.context_len
    if tokens < limit:
        return None
    return f"The input ({at_least}{tokens} tokens) is longer than the model's context length ({limit} tokens)."
