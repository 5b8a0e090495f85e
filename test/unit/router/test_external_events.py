"""The event reader yields each token and character once, however a worker sends them."""

from __future__ import annotations

import random

import msgspec
import pytest

from sglang_kevlar.router.token_mode.resume.events import BadEventError, EventReader, Failed

PIECES = ["He", "llo", ' "quoted"', "\n\n", "\\", '","output_ids":[', "é", "中文", "", "},", "😀", "</s>"]


def stream(count: int, repeats: bool, seed: int = 0, more: dict | None = None) -> tuple[bytes, str, list[int]]:
    """The bytes that a worker sends, with the text and the token ids that they encode."""
    chance = random.Random(seed)
    text, ids, data = "", [], []
    while len(ids) < count:
        new_text, new_ids = chance.choice(PIECES), [chance.randrange(100_000) for _ in range(chance.randint(1, 3))]
        text, ids = text + new_text, ids + new_ids
        reason = {"type": "length", "length": len(ids)} if len(ids) >= count else None
        meta = {"id": "r}", "finish_reason": reason, "prompt_tokens": 3, "completion_tokens": len(ids)}
        shown = (text, ids) if repeats else (new_text, new_ids)
        event = {"text": shown[0], "output_ids": shown[1], "meta_info": meta, **(more or {})}
        data.append(b"data: " + msgspec.json.encode(event) + b"\n\n")
    return b"".join([*data, b"data: [DONE]\n\n"]), text, ids


def read(data: bytes, size: int) -> list:
    reader = EventReader()
    return [event for at in range(0, len(data), size) for event in reader.feed(data[at : at + size])]


@pytest.mark.parametrize("more", [None, {"prompt_token_ids": [1, 2]}])
@pytest.mark.parametrize("repeats", [True, False])
def test_each_token_is_read_once_for_any_chunk_size(repeats, more) -> None:
    for seed in range(20):
        data, text, ids = stream(60, repeats, seed, more)
        for size in (1, 7, 100, len(data)):
            events = read(data, size)
            assert "".join(event.text for event in events) == text
            assert [token for event in events for token in event.output_ids] == ids
            assert events[-1].meta_info.finish_reason["type"] == "length"


def test_cumulative_events_are_not_parsed_in_full(monkeypatch) -> None:
    data, text, _ = stream(3000, repeats=True)
    reader = EventReader()
    whole = []
    original = reader._read_whole
    monkeypatch.setattr(reader, "_read_whole", lambda event: whole.append(len(event)) or original(event))
    events = list(reader.feed(data))
    assert "".join(event.text for event in events) == text and len(events) > 1000
    assert len(whole) <= 2


@pytest.mark.parametrize("seed", range(20))
def test_tokens_sent_before_they_are_counted_are_read_once_with_logprobs(seed) -> None:
    chance, data = random.Random(seed), b""
    for count in range(1, 13):
        ids = list(range(min(12, count + chance.choice([0, 1, 1, 2]))))
        meta = {"completion_tokens": count, "output_token_logprobs": [[-0.5, token, None] for token in ids]}
        data += b"data: " + msgspec.json.encode({"text": "a" * count, "output_ids": ids, "meta_info": meta}) + b"\n\n"
    events = read(data, len(data))
    got = [(event.text, event.output_ids, event.meta_info.output_token_logprobs[-1][1]) for event in events]
    assert got == [("a", [token], token) for token in range(12)]


def test_skipped_tokens_are_detected() -> None:
    """Old SGLang releases skipped tokens when they merged two steps into one event."""
    events = stream(9, repeats=False)[0].split(b"\n\n")
    with pytest.raises(BadEventError, match="but completion_tokens is"):
        read(b"\n\n".join([events[0], *events[2:]]), 10_000)


@pytest.mark.parametrize("had", [1, 4])
@pytest.mark.parametrize("repeats", [True, False])
def test_an_abort_repeats_no_token(repeats, had) -> None:
    """A request that waits to resume is aborted with its whole text and its last token."""
    data, text, ids = stream(9, repeats)
    events = data.split(b"\n\n")[:had]
    so_far = read(b"\n\n".join([*events, b""]), 10_000)
    count = sum(len(event.output_ids) for event in so_far)
    meta = {"finish_reason": {"type": "abort", "message": "m"}, "completion_tokens": count}
    last = {"text": text, "output_ids": [ids[count - 1]], "meta_info": meta}
    read_all = read(b"\n\n".join([*events, b"data: " + msgspec.json.encode(last), b""]), 10_000)
    assert read_all[:-1] == so_far and (read_all[-1].text, read_all[-1].output_ids) == ("", [])


def test_error_and_malformed_events_are_reported() -> None:
    error = b'data: {"error":{"message":"no such adapter","code":400}}\n\ndata: [DONE]\n\n'
    assert read(error, 5) == [Failed("no such adapter", 400)]
    for data in (b"<html>\n\n", b"data: {\n\n", b'data: {"text":"a"}\n\n', b'data: {"text":1,"output_ids":[]}\n\n'):
        with pytest.raises(BadEventError):
            read(data, 10_000)


@pytest.mark.parametrize("repeats", [True, False])
@pytest.mark.parametrize("between", [b"\r\n\r\n", b"\n\n\n\n", b"\n\n\n", b"\n\n: ping\n\n", b"\n\n:\n"])
def test_keep_alives_and_crlf_line_ends_change_no_event(repeats, between) -> None:
    data, _, _ = stream(20, repeats)
    for size in (1, 7, len(data)):
        assert read(data.replace(b"\n\n", between), size) == read(data, size)
