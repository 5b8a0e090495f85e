"""The base classes of the frontend: SGLang's tokenizer manager and engine."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any

from sglang.srt import runtime_context
from sglang.srt.entrypoints import engine
from sglang.srt.managers import io_struct, tokenizer_control_mixin, tokenizer_manager
from sglang.srt.managers.req_types import MultimodalProcessorOutput
from sglang.srt.managers.utils import get_input_length_error
from sglang.srt.runtime_context import get_parallel
from sglang.srt.utils import msgpack_utils

from sglang_kevlar.upstream.adapter import is_1_0_1
from sglang_kevlar.upstream.adapter.removed_options import current_generate_arguments

# SGLang wakes every waiting request every few seconds to poll for a client disconnect, so ten thousand requests would
# wake in one loop iteration. `OutcomeMiddleware` aborts the request on a disconnect instead. This is a hundred days:
tokenizer_manager._REQUEST_STATE_WAIT_TIMEOUT = 8_640_000
_check_payloads = tokenizer_control_mixin.check_one_payload_per_engine_rank


def _check_payloads_of_all_groups(payloads: list[bytes]) -> None:
    """A trainer may send a payload for each rank of every worker group. `weights.update_split` divides them."""
    parallel = get_parallel()
    ranks = tensor_readers(parallel.tp_size, parallel.pp_size)
    _check_payloads(payloads if len(payloads) % ranks else payloads[:ranks])


tokenizer_control_mixin.check_one_payload_per_engine_rank = _check_payloads_of_all_groups

#: A file in /dev/shm can be read only once, so a request that points to one could not fail over.
_WITHOUT_SHM = {} if is_1_0_1() else {"force_inline_shm": True}
_MEDIA_NEEDS_MSGPACK = not is_1_0_1()


def pickles_messages() -> bool:
    """Whether SGLang's sockets pickle. Otherwise they use msgpack, as they always do with a multimodal model."""
    return bool(io_struct._USE_PICKLE_IPC) and not (_MEDIA_NEEDS_MSGPACK and runtime_context.uses_multimodal_ipc())


def encoded_media(inputs: Any) -> Any:
    """A request's multimodal inputs as a scheduler's socket takes them. Raises TypeError for an unsupported value."""
    if _MEDIA_NEEDS_MSGPACK and not pickles_messages():
        return inputs.map_object_fields(msgpack_utils.encode_object_values)
    return inputs


def _leave_media_unencoded() -> None:
    """Stop SGLang from encoding a request's multimodal inputs in this process. A second call does nothing.

    The frontend retains them as objects, and encodes them for each attempt (`encoded_media`).
    """
    encode = io_struct.encode_object_fields
    if hasattr(encode, "__wrapped__"):
        return

    @functools.wraps(encode)
    def encode_object_fields(value: Any) -> Any:
        return value if isinstance(value, MultimodalProcessorOutput) else encode(value)

    io_struct.encode_object_fields = encode_object_fields


class TokenizerManager(tokenizer_manager.TokenizerManager):  # type: ignore[misc]
    """SGLang's tokenizer manager, without its polling for client disconnects, and without its use of /dev/shm."""

    def init_shm_feature_writer(self) -> None:
        """`server.media` stores the features and limits their memory instead. SGLang 1.0.1 does not call this."""
        self.shm_feature_writer = self._mm_shm_sender_cache = None
        _leave_media_unencoded()

    async def _send_one_request(self, tokenized_obj: Any, **options: Any) -> None:
        await super()._send_one_request(tokenized_obj, **options | _WITHOUT_SHM)

    def collect_token_metrics(self, state: Any, output: Any) -> None:
        """Count the only row of ``output``, which does not end the request, in SGLang's metrics."""
        self.collect_metrics(state, output, 0, state.request_stats)

    def collect_resumed_metrics(self, state: Any, output: Any, row: int, replayed_tokens: int) -> None:
        """Count only this server's tokens, and their ITL. The request counts on the server where it began."""
        tokens = output.completion_tokens[row]
        if tokens <= replayed_tokens:
            return
        if not state.ttft_observed:
            state.ttft_observed = True
            state.last_completion_tokens = tokens
            state.time_stats.set_last_time()
        if not state.finished:
            super().collect_metrics(state, output, row, state.request_stats)
            return
        labels = {**self.metrics_collector.labels, **(state.obj.custom_labels or {}), "is_streaming": "true"}
        if self.enable_priority_scheduling and state.obj.priority is not None:
            labels["priority"] = str(state.obj.priority)
        self.metrics_collector.generation_tokens_total.labels(**labels).inc(tokens - replayed_tokens)

    async def _send_with_disconnect_monitor(self, send: Awaitable[None], obj: Any, request: Any) -> None:
        await send  # SGLang's method would cost a task and a timer for each request

    def _wait_one_response(self, obj: Any, request: Any = None, *, state: Any = None) -> Any:
        # With an HTTP request, each wait costs a timer. Beside the polling, only the request log reads the request.
        return super()._wait_one_response(obj, request if self.request_logger.log_requests else None, state=state)

    def _reads_input_ids_late(self) -> bool:
        return True  # a request with media goes to the next external worker as its client gave it


class Engine(engine.Engine):  # type: ignore[misc]
    """SGLang's offline engine, which also takes the keyword arguments of SGLang 0.5.

    A subclass may override ``serialize_tensors_per_rank``.
    """

    @functools.wraps(engine.Engine.generate)
    def generate(self, *args: Any, **kwargs: Any) -> Any:
        return super().generate(*args, **current_generate_arguments(kwargs))

    @functools.wraps(engine.Engine.async_generate)
    async def async_generate(self, *args: Any, **kwargs: Any) -> Any:
        return await super().async_generate(*args, **current_generate_arguments(kwargs))


def tensor_readers(tp_size: int, pp_size: int) -> int:
    """How many payloads one worker group takes in an update from tensors."""
    return tp_size * pp_size


def split_tool_parser_input(split: Callable[[str, str | None], list[str]]) -> None:
    """Let streaming tool parsers read each chunk in the pieces ``split(chunk, start marker of a call)``.

    A second call does nothing.
    """
    from sglang.srt.function_call.function_call_parser import FunctionCallParser

    parse = FunctionCallParser.parse_stream_segments
    if hasattr(parse, "__wrapped__"):
        return

    @functools.wraps(parse)
    def parse_stream_segments(self: Any, chunk_text: str, **ending: Any) -> list[Any]:
        *pieces, last = split(chunk_text, self.detector.bot_token)
        return [segment for piece in pieces for segment in parse(self, piece)] + list(parse(self, last, **ending))

    FunctionCallParser.parse_stream_segments = parse_stream_segments


def why_too_long(manager: Any, tokens: int, at_least: str) -> str | None:
    """SGLang's refusal of a text prompt of this length, or None if it fits. ``at_least`` goes before the number."""
    refusal: str | None = get_input_length_error(tokens, manager.max_req_input_len, is_multimodal=False)
    return refusal and refusal.replace("(", f"({at_least}", 1)
