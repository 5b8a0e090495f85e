"""Events come out whole and unchanged, however the network has cut their stream."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sglang_kevlar.http_common import event_splitter
from sglang_kevlar.http_common.event_splitter import EventSplitter, EventTooLongError, whole_events

CHUNKS = st.lists(st.text("a\r\n", max_size=6).map(str.encode), max_size=8)
ENDS = st.sampled_from([b"\n\n", b"\n"])


@settings(deadline=None)
@given(CHUNKS, ENDS)
def test_events_are_the_same_for_any_chunking(chunks: list[bytes], end: bytes) -> None:
    splitter = EventSplitter(end)
    *events, rest = b"".join(chunks).split(end)
    assert [event for chunk in chunks for event in splitter.feed(chunk)] == [event + end for event in events]
    assert splitter.rest() == rest


@settings(deadline=None)
@given(CHUNKS, ENDS)
def test_no_byte_is_lost_and_no_whole_event_waits(chunks: list[bytes], end: bytes) -> None:
    partial, passed = bytearray(), b""
    for chunk in chunks:
        events = whole_events(partial, chunk, end)
        assert not events or events.endswith(end)
        assert end not in partial
        passed += events
    assert passed + partial == b"".join(chunks)


def test_an_event_that_never_ends_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_splitter, "MAX_EVENT_BYTES", 10)
    splitter = EventSplitter()
    assert splitter.feed(b"a" * 10) == []
    with pytest.raises(EventTooLongError):
        splitter.feed(b"a")
