"""Real sockets over loopback for the tests of the cluster's protocol."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import zmq

from sglang_kevlar.cluster.dialler import Dialler
from sglang_kevlar.cluster.listener import Listener
from sglang_kevlar.cluster.protocol import GroupState, Identity
from sglang_kevlar.cluster.sessions.frontend_session import Sessions
from sglang_kevlar.cluster.sessions.group_session import GroupSession
from sglang_kevlar.cluster.sessions.link import Event, NotJoined
from sglang_kevlar.config import keys
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.core.backoff import Backoff

LEASE = 3.0
#: timeout in seconds for an expected event, long enough for a busy machine
TIMEOUT_S = 20.0
SAME = Configuration(
    version="9.8.7", upstream="0.5.21", model="llama", model_digest="abc", tp=1, pp=1, dtype="float32",
    kv_cache_dtype="auto", page_size=1, context_length=2048, other={"random_seed": "7"},
)  # fmt: skip
READY = GroupState(epoch=1, phase="ready", init_info={"max_total_num_tokens": 1000})

_E = TypeVar("_E")


def made_key() -> keys.ClusterKey:
    secret = keys.generate().encode()
    return keys.ClusterKey(secret, zmq.curve_public(secret))


class EventRecorder:
    """Records the session events of one end."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def __call__(self, event: Event) -> None:
        self.events.append(event)

    def of(self, kind: type[_E]) -> list[_E]:
        return [event for event in self.events if isinstance(event, kind)]


def sessions(lease: float = LEASE) -> Sessions:
    return Sessions("frontend", SAME, lease)


@contextmanager
def listening(key: keys.ClusterKey | None, lease: float = LEASE) -> Iterator[tuple[Listener, EventRecorder]]:
    heard = EventRecorder()
    listener = Listener("127.0.0.1:0", key, sessions(lease), heard)
    try:
        yield listener, heard
    finally:
        listener.close("the test is over", None)


@contextmanager
def dialling(
    address: str, key: keys.ClusterKey | None, name: str = "group", *, instance: str = "", **changes: Any
) -> Iterator[tuple[Dialler, EventRecorder]]:
    """``changes``: overrides of the configuration's fields."""
    heard = EventRecorder()
    configuration = SAME.__class__(**{field: getattr(SAME, field) for field in SAME.__struct_fields__} | changes)
    identity = Identity(name=name, host="host", instance=instance or f"i-{name}")
    dialler = Dialler(address, key, GroupSession(identity, configuration, READY, time.monotonic()), heard)
    try:
        yield dialler, heard
    finally:
        dialler.close("the test is over")


@contextmanager
def mock_replica(address: str, configuration: Configuration, name: str = "mock") -> Iterator[Callable[[], list[str]]]:
    """A ready group that keeps joining ``address`` from a thread, and serves nothing. Yields its permanent refusals."""
    heard, ending = EventRecorder(), threading.Event()
    limits = {"max_total_num_tokens": 4096, "max_req_len": 2047, "max_req_input_len": 2041}
    state = GroupState(epoch=1, phase="ready", init_info={"status": "ready", **limits}, primary=True)
    end = GroupSession(Identity(name=name, host="host", instance=name), configuration, state, time.monotonic())
    end._backoff = Backoff(0.05, 0.05)

    def run() -> None:
        dialler = Dialler(address, None, end, heard)
        while not ending.is_set():
            dialler.poll(0.02)
        dialler.close("the test is over")

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield lambda: [event.reason for event in heard.of(NotJoined) if event.retry_s is None]
    finally:
        ending.set()
        thread.join()


def turn(*ends: Listener | Dialler, until: Callable[[], object], seconds: float = TIMEOUT_S) -> None:
    """Step the ends alternately, without an event loop."""
    end = time.monotonic() + seconds
    while not until():
        assert time.monotonic() < end, "it did not happen"
        for each in ends:
            each.poll(0.005)


async def eventually(until: Callable[[], object], seconds: float = TIMEOUT_S) -> None:
    async with asyncio.timeout(seconds):
        while not until():
            await asyncio.sleep(0.005)
