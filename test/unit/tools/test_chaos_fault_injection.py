"""A rank executes valid fault injection commands and rejects invalid ones; corrupted frames are detected."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from kevlar_testing.fakes.shadow_transports import World, make_world
from kevlar_testing.fakes.shadow_world import sequence
from kevlar_testing.waiting import eventually
from sglang_kevlar.chaos.fault_injection import FaultInjectionServer, InjectedError
from sglang_kevlar.chaos.processes import InjectionError, send_command
from sglang_kevlar.chaos.protocol import HARMS, CorruptFramesCommand, HangCommand, RaiseCommand, ReportCommand


@pytest.fixture
def endpoint(tmp_path: Path) -> str:
    return f"ipc://{tmp_path}/chaos0"


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    yield from make_world("shm", tmp_path, monkeypatch)


def test_raise_and_hang_commands_take_effect_and_an_error_is_raised_only_once(endpoint: str) -> None:
    orders = FaultInjectionServer(endpoint)
    orders.obey()
    send_command(endpoint, RaiseCommand())
    with pytest.raises(InjectedError):
        orders.obey()
    orders.obey()
    send_command(endpoint, HangCommand(seconds=0.01))
    began = time.monotonic()
    orders.obey()
    assert time.monotonic() - began >= 0.01


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"{not json",
        b"[]",
        b"{}",
        b'{"order": "burn"}',
        b'{"order": "error", "really": true}',
        b'{"order": "hang"}',
        b'{"order": "hang", "seconds": -1}',
        b'{"order": "frames", "count": 0, "harm": "any", "seed": 1}',
        b'{"order": "frames", "count": 1, "harm": "burn", "seed": 1}',
        b"\xff\xfe",
    ],
)
def test_an_invalid_command_is_rejected_and_has_no_effect(endpoint: str, message: bytes) -> None:
    orders = FaultInjectionServer(endpoint)
    with zmq.Context.instance().socket(zmq.REQ) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.connect(endpoint)
        socket.send(message)
        assert socket.poll(5000)
        assert "not an order" in json.loads(socket.recv())["error"]
    orders.obey()
    assert send_command(endpoint, ReportCommand()).to_harm == 0


def test_a_command_without_a_listening_rank_times_out(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sglang_kevlar.chaos.processes.REPLY_TIMEOUT_MS", 50)
    with pytest.raises(InjectionError, match="no reply"):
        send_command(endpoint, RaiseCommand())


@pytest.mark.parametrize("harm", [*HARMS, "any"])
def test_corrupted_frames_never_reach_the_store(
    world: World, endpoint: str, harm: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each kind of corruption is injected as often as requested, and all KV eventually arrives intact."""
    monkeypatch.setattr(
        "sglang_kevlar.kv.replication.sender.ACK_TIMEOUT_S", 0.3
    )  # only the sender notices a dropped frame
    orders = FaultInjectionServer(endpoint)
    store = world.store()
    source = world.source(harm=orders.frames).to(store).linked()
    source.send(sequence(1, 4))
    send_command(endpoint, CorruptFramesCommand(count=3, harm=harm, seed=5))
    keys = [sequence(name, 4) for name in range(2, 8)]

    def all_harmed_and_sent() -> bool:
        sent = [source.offer(one) for one in keys]
        return all(sent) and source.sender.waiting_tokens == 0 and send_command(endpoint, ReportCommand()).to_harm == 0

    name = 8
    while not _within(2.0, all_harmed_and_sent):
        keys.append(sequence(name, 4))  # corruption needs more frames to act on
        name += 1
        assert name < 20, send_command(endpoint, ReportCommand())
    eventually(lambda: all(source.offer(one) for one in keys) and source.sender.waiting_tokens == 0)
    assert sum(send_command(endpoint, ReportCommand()).harmed.values()) == 3
    assert all(store.has(one) == 4 for one in keys)


def _within(seconds: float, condition: Any) -> bool:
    try:
        return bool(eventually(condition, seconds))
    except AssertionError:
        return False
