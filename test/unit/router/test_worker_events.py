"""The relay finds a worker's faults in the events of each API. Paths are below ``sglang/srt/entrypoints``."""

from __future__ import annotations

import json
from typing import Any

import pytest

from sglang_kevlar.core.faults import Fault, FaultKind
from sglang_kevlar.router.relay.worker_events import FaultGate, WholeEvents, fault_in_body
from sglang_kevlar.router.workers import partial_events
from sglang_kevlar.router.workers.faults import FaultError
from sglang_kevlar.router.workers.partial_events import PartialEvents

CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"
FULL = "The request queue is full."


def event(**fields: Any) -> bytes:
    name = f"event: {fields['type']}\n" if "type" in fields else ""
    return f"{name}data: {json.dumps(fields, separators=(',', ':'))}\n\n".encode()


def chat_end(reason: str) -> list[bytes]:
    """``end_frames`` in openai/serving_chat.py"""
    return [event(choices=[{"finish_reason": reason}]), event(choices=[], usage={}), b"data: [DONE]\n\n"]


def chat_error(code: int) -> list[bytes]:
    return [event(error={"message": "m", "code": code}), b"data: [DONE]\n\n"]


def message_error(error_type: str, first: bytes) -> list[bytes]:
    """``_flush_on_error`` in anthropic/serving.py"""
    return [first, event(type="error", error={"type": error_type, "message": "m"}), event(type="message_stop")]


def failed_response(message: str, *first: bytes) -> list[bytes]:
    """``_error_from_finish_reason`` in openai/serving_responses.py"""
    return [*first, event(type="response.failed", response={"error": {"code": "server_error", "message": message}})]


EMPTY_START = event(type="message_start", message={"usage": {"input_tokens": 0, "output_tokens": 0}})
BLOCK_STOP = event(type="content_block_stop", index=0)
ITEM_DONE = event(type="response.output_text.done"), event(type="response.output_item.done")
ENDINGS = [
    (CHAT, False, chat_error(503), FaultKind.QUEUE_FULL),
    (CHAT, True, chat_error(500), FaultKind.INTERNAL_ERROR),
    (CHAT, False, chat_error(400), None),
    (CHAT, True, chat_end("abort"), FaultKind.ABORT),
    (CHAT, False, chat_end("server_interrupted"), FaultKind.QUEUE_FULL),
    (CHAT, True, chat_end("server_interrupted"), FaultKind.ABORT),
    (CHAT, True, [event(choices=[{"delta": {"content": '{"error" "abort"'}}, {"delta": {"content": "abort"}}])], None),
    (MESSAGES, False, message_error("overloaded_error", EMPTY_START), FaultKind.QUEUE_FULL),
    (MESSAGES, True, message_error("api_error", BLOCK_STOP), FaultKind.INTERNAL_ERROR),
    (MESSAGES, False, message_error("invalid_request_error", EMPTY_START), None),
    (MESSAGES, True, [BLOCK_STOP, event(type="message_delta", delta={"stop_reason": "end_turn"})], FaultKind.ABORT),
    (MESSAGES, True, [BLOCK_STOP, event(type="message_delta", delta={"stop_reason": "max_tokens"})], None),
    (RESPONSES, False, failed_response(FULL), FaultKind.QUEUE_FULL),
    (RESPONSES, True, failed_response("NaN", *ITEM_DONE), FaultKind.INTERNAL_ERROR),
    (RESPONSES, True, failed_response("Aborted", *ITEM_DONE), FaultKind.ABORT),
    (RESPONSES, True, [*ITEM_DONE, event(type="response.completed", response={"error": None})], None),
]


@pytest.mark.parametrize("is_one_read", [False, True])
@pytest.mark.parametrize(("path", "has_output", "ending", "kind"), ENDINGS)
def test_client_gets_no_part_of_a_fault_until_it_is_released(path, has_output, ending, kind, is_one_read) -> None:
    taken: list[bytes] = []
    faults: list[Fault] = []
    gate = FaultGate(path, False, taken.append, lambda fault, _: faults.append(fault), lambda: has_output)
    events = [event(text="a"), *ending]
    for read in [b"".join(events)] if is_one_read else events:
        gate.feed(read)
    assert [fault.kind for fault in faults] == ([] if kind is None else [kind])
    if kind is not None:
        assert taken == events[:1]
        gate.release()
    assert b"".join(taken) == b"".join(events)


@pytest.mark.parametrize(
    ("path", "response", "is_abort"),
    [
        (CHAT, {"choices": [{"finish_reason": "abort"}]}, True),
        (CHAT, {"choices": [{"finish_reason": "stop", "text": "abort"}]}, False),
        ("/generate", [{"meta_info": {}}, {"meta_info": {"finish_reason": {"type": "abort"}}}], True),
        (MESSAGES, {"stop_reason": "end_turn"}, True),
        (RESPONSES, {"status": "failed", "error": {"code": "server_error", "message": "Aborted"}}, True),
    ],
)
def test_abort_is_found_in_a_whole_response(path: str, response: Any, is_abort: bool) -> None:
    fault = fault_in_body(json.dumps(response).encode(), path, False)
    assert (fault and fault.kind) == (FaultKind.ABORT if is_abort else None)


@pytest.mark.parametrize("newline", [b"\n", b"\r\n"])
def test_events_are_joined_whichever_way_their_lines_end(newline: bytes) -> None:
    taken: list[bytes] = []
    events = WholeEvents(b"\n\n", taken.append, bytearray(), PartialEvents())
    for piece in (b"a\n", b"\nb", b"\n\nc\n\nd"):
        events.feed(piece.replace(b"\n", newline))
    assert taken == [b"a\n\n", b"b\n\nc\n\n"]


def test_incomplete_events_of_a_worker_share_one_bound_and_are_freed(monkeypatch) -> None:
    monkeypatch.setattr(partial_events, "MAX_PARTIAL_BYTES", 100)
    monkeypatch.setattr(partial_events, "SMALL_EVENT_BYTES", 10)
    partials = PartialEvents()
    with partials.buffer() as first, partials.buffer() as second, partials.buffer() as small:
        WholeEvents(b"\n\n", print, first, partials).feed(b"a" * 95)
        WholeEvents(b"\n\n", print, small, partials).feed(b"b" * 10)
        with pytest.raises(FaultError, match="longer"):
            WholeEvents(b"\n\n", print, second, partials).feed(b"c" * 11)
    assert not (first or second or small)
