"""The channel of a joined group: in order, bounded, and silent once it is fenced."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import AbortReq, str_batch, tokenized
from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_kevlar.cluster import channel as session_channel
from sglang_kevlar.cluster import wire
from sglang_kevlar.cluster.channel import SessionChannel
from sglang_kevlar.core.group_source import CannotSendError, Place

# isort: split
from sglang.srt.managers.io_struct import FlushCacheReqInput, GetInternalStateReq, UpdateWeightsFromIPCReqInput


def channel(sent: list[bytes] | None = None, **fields: Any) -> SessionChannel:
    send = (lambda payload: None) if sent is None else sent.append
    return SessionChannel(lifecycle(2), Place("a", local=False), send, lambda: None, **fields)


async def test_messages_are_delivered_in_order_and_none_after_the_fence() -> None:
    sent: list[bytes] = []
    c = channel(sent)
    waiting = asyncio.ensure_future(c.arrival())
    await asyncio.sleep(0)
    assert not waiting.done()
    outputs = [str_batch((str(i), [i], "", None)) for i in range(3)]
    assert all(c.put(output) for output in outputs)
    await waiting
    assert c.take() is outputs[0] and c.take_all() == outputs[1:]
    c.send(tokenized("r", [1]))
    assert [wire.decode_request(payload).rid for payload in sent] == ["r"]
    last = asyncio.ensure_future(c.arrival())
    await asyncio.sleep(0)
    c.close()
    await asyncio.wait_for(last, 1)
    assert not c.put(outputs[0]) and c.take_all() == [] and not await c.connected()
    c.send(tokenized("s", [1]))
    assert len(sent) == 1


async def test_unconsumed_outputs_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(session_channel, "MAX_WAITING", 2)
    c = channel()
    assert [c.put(AbortReq(rid=str(i))) for i in range(3)] == [True, True, False]


async def test_unsupported_request_is_refused_by_name() -> None:
    primary = channel(is_primary=lambda: True)
    assert primary.refusal(FlushCacheReqInput()) is None
    assert "UpdateWeightsFromIPCReqInput" in (primary.refusal(UpdateWeightsFromIPCReqInput(zmq_handles={})) or "")
    for c in (channel(), channel(is_primary=lambda: True, may_change=False)):
        assert "FlushCacheReqInput only from the first" in (c.refusal(FlushCacheReqInput()) or "")
        assert c.refusal(GetInternalStateReq()) is None
    with pytest.raises(CannotSendError, match="UpdateWeightsFromIPCReqInput"):
        primary.send(UpdateWeightsFromIPCReqInput(zmq_handles={}))
