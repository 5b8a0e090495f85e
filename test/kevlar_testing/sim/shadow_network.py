"""The clock, sockets and transfer windows between the ranks of `shadow_sim`, with all real faults and worse."""

from __future__ import annotations

import abc
import heapq
import itertools
import zlib
from collections import deque
from collections.abc import Callable

import numpy as np
import zmq

from kevlar_testing.forged import BYTES, with_the_same_crc
from kevlar_testing.sim.faults import Faults
from kevlar_testing.sim.shadow_pool import LAYOUT
from sglang_kevlar.kv.replication.sockets import CONNECTIONS, TcpPort, is_network
from sglang_kevlar.kv.transport import Incoming, Outgoing, TransportError

#: messages that a socket queues for a stalled reader
HIGH_WATER = 12


class Clock:
    """The time of the classes under test."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def thread_time(self) -> float:
        return 0.0


class Network:
    def __init__(self, faults: Faults, clock: Clock) -> None:
        self.faults, self.clock = faults, clock
        self.stores: dict[str, StoreSocket] = {}
        #: one-way partitions, as pairs (from, to) of groups
        self.cut: set[tuple[int, int]] = set()
        self._way: list[tuple[float, int, Callable[[], None]]] = []
        #: for each direction and connection, when its last delayed message arrives
        self._last: dict[tuple[int, ...], float] = {}
        self._order = itertools.count()
        self.names = itertools.count()

    def post(self, way: tuple[int, ...], parts: list[bytes], arrive: Callable[[list[bytes]], None], kind: str) -> None:
        """``way``: from which group to which, and on which connection. ``kind``: part of the faults' names."""
        if way[:2] in self.cut:
            return
        faults, late = self.faults, 0.0
        if faults.should_inject(f"{kind} lost", 0.015):
            return
        part = faults.random.randrange(len(parts))
        data = parts[part]
        if faults.should_inject(f"{kind} cut short", 0.004):
            data = data[: faults.random.randrange(len(data))]
        if part and data and faults.should_inject(f"{kind} damaged", 0.01):  # KV beside the message
            at = faults.random.randrange(len(data))
            data = data[:at] + bytes([data[at] ^ (1 << faults.random.randrange(8))]) + data[at + 1 :]
        parts = [*parts[:part], data, *parts[part + 1 :]]
        if faults.should_inject(f"{kind} delayed", 0.3):
            late = faults.random.choice([0.06, 0.06, 0.2, 1.0])
        if faults.should_inject(f"{kind} doubled", 0.015):
            self.later(late + faults.random.choice([0.0, 0.3, 12.0]), lambda: arrive(parts))
        if faults.should_inject(f"{kind} overtaken", 0.015):
            late += 0.3
            self.later(late, lambda: arrive(parts))
        else:
            self.in_order(way, late, lambda: arrive(parts))

    def later(self, late: float, arrive: Callable[[], None]) -> None:
        heapq.heappush(self._way, (self.clock.now + late, next(self._order), arrive))

    def in_order(self, way: tuple[int, ...], late: float, arrive: Callable[[], None]) -> None:
        """A delay also holds up later messages in the same direction."""
        at = max(self.clock.now + late, self._last.get(way, 0.0))
        if at > self.clock.now:
            self._last[way] = at
        heapq.heappush(self._way, (at, next(self._order), arrive))

    def deliver(self) -> None:
        while self._way and self._way[0][0] <= self.clock.now:
            heapq.heappop(self._way)[2]()

    @property
    def quiet(self) -> bool:
        return not self._way


class _Socket(abc.ABC):
    _unsent_frames: tuple[bytes, ...] = ()

    def send(self, frame: bytes | memoryview, flags: int, copy: bool) -> None:
        self._unsent_frames += (bytes(frame),)
        if not flags & zmq.SNDMORE:
            message, self._unsent_frames = list(self._unsent_frames), ()
            self._send_message(message)

    @abc.abstractmethod
    def _send_message(self, frames: list[bytes]) -> None: ...


class StoreSocket(_Socket):
    """ROUTER: a store's end."""

    def __init__(self, network: Network, group: int, endpoint: str) -> None:
        self.network, self.group = network, group
        self.inbox: deque[list[bytes]] = deque()
        self._unread_frames: list[bytes] = []
        self.peers: dict[bytes, SourceSocket] = {}
        network.stores[endpoint] = self

    def recv(self, flags: int, copy: bool) -> zmq.Frame:
        assert not copy
        if not self._unread_frames:
            if not self.inbox:
                raise zmq.Again
            self._unread_frames = self.inbox.popleft()
            if (peer := self.peers.get(self._unread_frames[0])) is not None:
                peer.unread -= 1
        first, *self._unread_frames = self._unread_frames
        frame = zmq.Frame(first)
        frame.more = bool(self._unread_frames)
        return frame

    def _send_message(self, frames: list[bytes]) -> None:
        """As in ZMQ, a message that cannot be sent is dropped silently."""
        name = frames[0]
        peer = self.peers.get(name)
        if peer is None or peer.closed or name not in peer.names:
            return
        if len(peer.inbox) >= HIGH_WATER:
            self.network.faults.counts["answer dropped at high water"] += 1
            return
        self.network.post((self.group, peer.group), frames[1:], lambda parts: peer.arrive(name, parts), "answer")


class SourceSocket(_Socket):
    """DEALER: a source's end. Over TCP a connection may break; it then reconnects under a new identity."""

    def __init__(self, network: Network, group: int, endpoint: str) -> None:
        self.network, self.group, self.endpoint = network, group, endpoint
        #: the identity of each connection; they take turns
        self.names = [self._new_name()]
        self._turn = 0
        #: the KV bytes that accompanied the last message
        self._along: list[bytes] = []
        self.inbox: deque[bytes] = deque()
        self.closed = False
        #: messages that were sent and that the store has not read
        self.unread = 0

    def _new_name(self) -> bytes:
        return f"socket{next(self.network.names)}".encode()

    def setsockopt(self, option: int, value: int) -> None:
        assert option == zmq.AFFINITY

    def connect(self, endpoint: str) -> None:
        self.names.append(self._new_name())

    def _send_message(self, message: list[bytes]) -> None:
        store = self.network.stores.get(self.endpoint)
        if self.unread >= HIGH_WATER:
            self.network.faults.counts["store does not read"] += 1
            raise zmq.Again
        if store is None:
            return

        faults, turn = self.network.faults, self._turn
        name, self._turn = self.names[turn], (turn + 1) % len(self.names)
        if is_network(self.endpoint):
            if faults.should_inject("connection broken", 0.006):
                # The connection breaks during this message. All messages in flight in either direction are lost too.
                self.names[turn] = self._new_name()
                return
            if len(message) > 1 and self._along and faults.should_inject("bytes of an older parcel", 0.006):
                message[1:] = self._along
            self._along = message[1:] or self._along

        def arrive(parts: list[bytes]) -> None:
            if name in self.names:
                store.peers[name] = self
                self.unread += 1
                store.inbox.append([name, *parts])

        self.network.post((self.group, store.group, turn), message, arrive, "frame")

    def arrive(self, name: bytes, parts: list[bytes]) -> None:
        if not self.closed and name in self.names:
            self.inbox += parts

    def recv(self, flags: int) -> bytes:
        if not self.inbox:
            raise zmq.Again
        return self.inbox.popleft()

    def close(self) -> None:
        self.closed = True


class Ends:
    """`kv.replication.sockets.Network` of one rank."""

    def __init__(self, listen: Callable[[str], StoreSocket], dial: Callable[[str], SourceSocket], place: str) -> None:
        self._listen, self._dial, self._place = listen, dial, place

    def bind(self, host: str) -> TcpPort:
        return TcpPort(over_tcp(self._place), -1)

    def listen(self, port: TcpPort, largest: int) -> StoreSocket:
        return self._listen(port.endpoint)

    def listen_on_extra_ports(self, socket: StoreSocket, port: TcpPort) -> list[int]:
        return list(range(1, CONNECTIONS))

    def dial(self, endpoint: str, unread: int) -> SourceSocket:
        return self._dial(endpoint)


def over_tcp(place: str) -> str:
    """``place``: the endpoint of the same rank's file."""
    return f"tcp://store{zlib.crc32(place.encode())}:{CONNECTIONS}"


class Windows:
    """A transport whose ends are different memory, as with Mooncake. Writes may fail, be lost, be damaged, arrive late,
    or come from another host."""

    name = "shm"
    authentic = False
    push_bytes = 1 << 20

    def __init__(self, network: Network) -> None:
        self._network = network
        self._taken: dict[str, np.ndarray] = {}
        self._spare: list[np.ndarray] = []

    def offer(self, name: str, size: int) -> OutgoingWindow:
        if self._network.faults.should_inject("no window", 0.01):
            raise TransportError("simulated")
        return OutgoingWindow(self, name, size)

    def take(self, descriptor: str, size: int) -> IncomingWindow:
        # Reuse the memory of an earlier session, to which a write may still be in flight.
        memory = self._spare.pop() if self._spare else np.zeros(size, np.uint8)
        self._taken[descriptor] = memory
        return IncomingWindow(self, descriptor, memory)

    def push(self, name: str, source: np.ndarray, offset: int, size: int) -> None:
        faults, there = self._network.faults, self._taken[name]
        data = source[offset : offset + size].copy()

        def write() -> None:
            there[offset : offset + size] = data

        if faults.should_inject("write failed", 0.003):
            raise TransportError("simulated")
        if faults.should_inject("write lost", 0.01):
            return
        if faults.should_inject("write damaged", 0.01):
            data[faults.random.randrange(size)] ^= 1 << faults.random.randrange(8)
        if faults.should_inject("write forged", 0.01):
            forged = with_the_same_crc(
                data[: LAYOUT.block_bytes].tobytes(), faults.random.randrange(LAYOUT.block_bytes - BYTES)
            )
            data[: LAYOUT.block_bytes] = np.frombuffer(forged, np.uint8)
        if faults.should_inject("write late", 0.01):
            self._network.later(faults.random.choice([0.1, 1.0, 15.0]), write)
            return
        write()

    def spare(self, name: str, memory: np.ndarray) -> None:
        self._spare.append(memory)


class OutgoingWindow(Outgoing):
    def __init__(self, windows: Windows, name: str, size: int) -> None:
        self._windows, self.descriptor = windows, name
        self.bytes = np.zeros(size, np.uint8)

    def accepted(self, descriptor: str) -> None:
        if descriptor != self.descriptor:
            raise TransportError("another window")

    def push(self, offset: int, size: int) -> None:
        self._windows.push(self.descriptor, self.bytes, offset, size)

    def close(self) -> None:
        pass


class IncomingWindow(Incoming):
    def __init__(self, windows: Windows, name: str, memory: np.ndarray) -> None:
        super().__init__(memory, name)
        self._windows = windows

    def close(self) -> None:
        self._windows.spare(self.descriptor, self.bytes)
