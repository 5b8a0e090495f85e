"""Mapping senders to connections when descriptors are reused, with a scripted ROUTER socket and monitor."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest
import zmq

from sglang_kevlar.cluster import server_socket as module
from sglang_kevlar.cluster.server_socket import SocketRouter
from sglang_kevlar.cluster.sockets import Arrival, Closed, Frame

NOW = 100.0
OLD, NEW = b"\0\0\0\0\1", b"\0\0\0\0\2"
ACCEPTED, GONE = (zmq.EVENT_ACCEPTED, 19), (zmq.EVENT_DISCONNECTED, 19)


class FakeFrame:
    def __init__(self, data: bytes) -> None:
        self.bytes = data

    def __len__(self) -> int:
        return len(self.bytes)

    def get(self, option: int) -> int:
        assert option == zmq.SRCFD
        return 19


class Script:
    """Keeps the order of ZMQ's I/O thread: a monitor event is readable before anything that follows it."""

    def __init__(self, router: SocketRouter, monkeypatch: pytest.MonkeyPatch) -> None:
        self.events: deque[tuple[int, int]] = deque()
        self.frames: deque[tuple[bytes, list[tuple[int, int]]]] = deque()
        monkeypatch.setattr(router._monitor, "next", lambda: self.events.popleft() if self.events else None)
        monkeypatch.setattr(module, "receive", self.receive)

    def receive(self, socket: Any) -> list[FakeFrame] | None:
        if not self.frames:
            return None
        sender, before = self.frames.popleft()
        self.events.extend(before)
        return [FakeFrame(sender), FakeFrame(b"data")]


@pytest.fixture
def router() -> Iterator[SocketRouter]:
    router = SocketRouter("127.0.0.1:0", None)
    yield router
    router.close()


@pytest.fixture
def script(router: SocketRouter, monkeypatch: pytest.MonkeyPatch) -> Script:
    return Script(router, monkeypatch)


def read(router: SocketRouter) -> list[Arrival]:
    return router.read(NOW)[0]


def frame(sender: bytes) -> Frame:
    return Frame(sender, b"data")


def closed(sender: bytes) -> Closed:
    return Closed(sender, "the connection closed")


def test_reused_descriptor_is_a_new_connection(router: SocketRouter, script: Script) -> None:
    script.frames.append((OLD, [ACCEPTED]))
    script.frames.append((NEW, [GONE, ACCEPTED]))
    assert read(router) == [frame(OLD), frame(NEW), closed(OLD)]
    assert router.connections == 1
    script.events.append(GONE)
    assert read(router) == [closed(NEW)]


def test_frames_of_a_closed_connection_are_read_before_its_close(router: SocketRouter, script: Script) -> None:
    script.frames.append((OLD, [ACCEPTED]))
    script.frames.append((OLD, [GONE]))
    assert read(router) == [frame(OLD), frame(OLD)]
    script.frames.append((OLD, []))
    assert read(router) == [frame(OLD), closed(OLD)]
    script.events.append(ACCEPTED)
    script.frames.append((OLD, []))
    assert read(router) == [], "it comes back from the dead"


def test_late_first_frame_is_not_attributed_to_the_new_connection(router: SocketRouter, script: Script) -> None:
    script.frames.append((NEW, [ACCEPTED, GONE, ACCEPTED]))
    script.frames.append((OLD, []))
    script.frames.append((NEW, []))
    assert read(router) == [frame(NEW), frame(NEW)]


def test_misattributed_sender_is_replaced_by_the_newer_one(router: SocketRouter, script: Script) -> None:
    script.frames.append((OLD, [ACCEPTED, GONE, ACCEPTED]))
    assert read(router) == [frame(OLD)]
    router.hang_up(OLD, NOW)
    script.frames.append((NEW, []))
    assert read(router) == [closed(OLD), frame(NEW)]
    router.tick(NOW + module.CLOSE_GRACE_S + 0.1)
    assert router.connections == 1, "closed for what another had said"


def test_frame_of_an_already_closed_connection_is_dropped(router: SocketRouter, script: Script) -> None:
    script.frames.append((OLD, [ACCEPTED, GONE]))
    assert read(router) == []


def test_routing_ids_compare_correctly_across_wraparound() -> None:
    last, first = b"\0\xff\xff\xff\xff", b"\0\0\0\0\0"
    assert module._is_before(last, first) and not module._is_before(first, last)
    assert module._is_before(OLD, NEW) and not module._is_before(NEW, OLD)


def test_endless_input_is_read_in_batches_and_closes_are_reported(router: SocketRouter, script: Script) -> None:
    script.frames.append((OLD, [ACCEPTED]))
    read(router)
    script.events.append(GONE)
    script.frames.append((NEW, [(zmq.EVENT_ACCEPTED, 20)]))
    other = [(NEW, list[tuple[int, int]]())] * 3 * module.MAX_READ_FRAMES
    script.frames.extend(other)
    arrivals, more = router.read(NOW)
    assert more and closed(OLD) not in arrivals
    arrivals, more = router.read(NOW + module.LATE_FRAMES_WINDOW_S + 0.1)
    assert more and closed(OLD) in arrivals
