"""Requests with images are sent to remote groups in chunks, in order, and with flow control."""

from __future__ import annotations

import os
from functools import partial

import pytest

from kevlar_testing.fakes.cluster_world import dialling, eventually, listening, made_key
from sglang_kevlar.cluster import source
from sglang_kevlar.cluster.protocol import MAX_FRAME_BYTES, RequestsMessage
from sglang_kevlar.cluster.sessions.link import Ended, Joined
from sglang_kevlar.cluster.source import CHUNK_BYTES, MAX_IN_FLIGHT_BYTES, ChunkedSender
from sglang_kevlar.core.group_source import CannotSendError

pytestmark = pytest.mark.gate


@pytest.mark.io
async def test_large_requests_arrive_intact_and_in_order() -> None:
    payloads = [
        b"before",
        os.urandom(MAX_FRAME_BYTES + CHUNK_BYTES // 2),
        b"between",
        os.urandom(2 * CHUNK_BYTES),
        b"after",
    ]
    key = made_key()
    with listening(key) as (listener, here), dialling(listener.address, key) as (dialler, there):
        listener.start()
        dialler.start()
        await eventually(lambda: here.of(Joined))
        session = here.of(Joined)[0].session
        most = 0

        def unread() -> int:
            nonlocal most
            most = max(most, listener.unread(session))
            return listener.unread(session)

        in_pieces = ChunkedSender(partial(listener.requests, session, 1), unread)
        for payload in payloads:
            in_pieces(payload)
        await eventually(lambda: len(there.of(RequestsMessage)) == len(payloads), 60)
        assert [event.payload for event in there.of(RequestsMessage)] == payloads
        assert most <= MAX_IN_FLIGHT_BYTES + CHUNK_BYTES
        assert not here.of(Ended)


def test_oversized_payload_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "MAX_WHOLE_BYTES", 10)
    with pytest.raises(CannotSendError, match="11 bytes"):
        ChunkedSender(lambda *_: None, lambda: 0)(bytes(11))
