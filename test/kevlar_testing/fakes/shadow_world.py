"""A sender and a store of KV replicas, with their real threads, sockets and window, and fault injection between
them."""

from __future__ import annotations

import threading
import time
import zlib
from array import array
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import torch
import zmq

from kevlar_testing.invariants import check_invariants
from kevlar_testing.waiting import eventually
from sglang_cpu import torchvision_shim
from sglang_kevlar.kv.replication.sockets import Network, listen

torchvision_shim.install()

from sglang_kevlar.config.plan import window_name  # noqa: E402
from sglang_kevlar.kv.common.keys import KeyChain, root_key  # noqa: E402
from sglang_kevlar.kv.replication.link_state import SentSequence, ShadowLink  # noqa: E402
from sglang_kevlar.kv.replication.pool_rows import Staged  # noqa: E402
from sglang_kevlar.kv.replication.protocol import (  # noqa: E402
    SHADOW_VERSION,
    AcceptMessage,
    FromStore,
    HelloMessage,
    Layout,
    ParcelMessage,
    Run,
    ShadowCounters,
    StoreAddress,
    ToStore,
)
from sglang_kevlar.kv.replication.sender import ShadowSender  # noqa: E402
from sglang_kevlar.kv.replication.server import Port, ShadowServer  # noqa: E402
from sglang_kevlar.kv.replication.store import ShadowStore  # noqa: E402
from sglang_kevlar.kv.transport import Transport, checksum, digest  # noqa: E402

if TYPE_CHECKING:
    from sglang_kevlar.kv.replication.sender import FaultInjector

TOKENS = 4
ORIGIN = ("adapter", "salt")
LAYOUT = Layout(
    version=SHADOW_VERSION,
    upstream="0",
    model="m",
    shard="tp0/1 pp0/1",
    kv_dtype="float32",
    page_size=1,
    block_tokens=TOKENS,
    rows=[8, 4, 4],
)


def content(key: bytes) -> np.ndarray:
    """The bytes of a block in the store's layout: one buffer after the other."""
    return np.random.default_rng(zlib.crc32(key)).integers(0, 256, LAYOUT.block_bytes, dtype=np.uint8)


def rows_of(keys: list[bytes]) -> list[np.ndarray]:
    """The same bytes as they come from the pool: an array of (tokens, row) for each buffer."""
    rows = []
    column = 0
    for row in LAYOUT.rows:
        width = row * TOKENS
        rows.append(np.concatenate([content(key)[column : column + width].reshape(TOKENS, row) for key in keys]))
        column += width
    return rows


#: by key: the tokens of the block
TOKENS_OF: dict[bytes, bytes] = {}


def tokens_of(keys: list[bytes]) -> bytes:
    return b"".join(TOKENS_OF[key] for key in keys)


def sequence(name: int, blocks: int, shared: int = 0) -> list[bytes]:
    """The block keys of a sequence; the first ``shared`` blocks are a prefix common to all sequences."""
    tokens = array("q", [0] * shared * TOKENS + [name] * (blocks - shared) * TOKENS)
    chain = KeyChain(root_key("weights", None, None), TOKENS)
    chain.grow(tokens)
    for position, key in enumerate(chain.keys):
        TOKENS_OF[key] = tokens[position * TOKENS : (position + 1) * TOKENS].tobytes()
    return chain.keys


class Source:
    """A sender, and what the scheduler does with it."""

    def __init__(
        self,
        directory: Any,
        launch: str,
        transport: Transport,
        group: int = 0,
        epoch: int = 1,
        bandwidth: float = 0.0,
        harm: FaultInjector | None = None,
        network: Network | None = None,
    ) -> None:
        self.counters = ShadowCounters()
        self._transport = transport
        self.dial = (Network(None) if network is None else network).dial
        self.sender = ShadowSender(
            launch,
            (group, epoch, 0),
            LAYOUT,
            bandwidth,
            self,
            self.counters,
            harm,
        )
        #: the longest that the scheduler was blocked, in CPU time because the machine is shared
        self.slowest = 0.0
        self.most_staged = 0
        self.sender.start()

    @property
    def windows(self) -> int:
        """How many windows the sender has created."""
        return self.sender._last_window

    def transport_to(self, endpoint: str) -> Transport:
        """As `lines.Links`, with `dial`."""
        return self._transport

    def to(self, store: Store | Proxy | None, epoch: int = 1, endpoint: str = "") -> Source:
        """``endpoint``: an alternative address of the store."""
        target = None if store is None else StoreAddress("9", epoch, endpoint or store.endpoint)
        self.sender.retarget(target)
        return self

    def linked(self) -> Source:
        eventually(lambda: self.sender.link is not None)
        return self

    def offer(self, keys: list[bytes], request: bytes | None = None) -> bool:
        """Send the missing blocks of ``keys``, as far as the window has space. Returns True if none was missing."""
        started = time.thread_time()
        link = self.sender.link
        if link is None:
            return False
        first = link.missing(keys, 0)
        last = min(len(keys), first + self.sender.free_blocks())
        if first < last:
            self.queue(link, [(keys, first, last, request)])
        self.most_staged = max(self.most_staged, self.sender._staged)
        self.slowest = max(self.slowest, time.thread_time() - started)
        return first == len(keys)

    def queue(self, link: ShadowLink, parts: list[tuple[list[bytes], int, int, bytes | None]]) -> None:
        """One export. Each part has the keys of a sequence, the range of those to send, and its running request."""
        spans, blocks = [], []
        for keys, first, last, request in parts:
            sent = SentSequence(request or b"", "", ORIGIN, TOKENS)
            sent.runs, sent.chain.keys, sent.link = request is not None, keys, link
            sent.tokens.frombytes(tokens_of(keys))
            spans.append((sent, first, last))
            blocks += keys[first:last]
        rows = np.concatenate([part.reshape(-1) for part in rows_of(blocks)])
        self.sender.queue(spans, Staged(torch.from_numpy(rows), LAYOUT.rows))

    def end(self, request: bytes) -> None:
        """End a request, even one that the target does not know."""
        if (link := self.sender.link) is not None:
            link.running.add(request)
            self.sender.ended(request)

    def send(self, keys: list[bytes], request: bytes | None = None, seconds: float = 5.0) -> Source:
        """Send until the target has acknowledged all blocks."""
        eventually(lambda: self.offer(keys, request) and self.sender.waiting_tokens == 0, seconds)
        return self


class Store:
    def __init__(
        self,
        directory: Any,
        transport: Transport,
        name: str = "store",
        capacity: int = 64,
        start: bool = True,
        network: Network | None = None,
    ) -> None:
        """With ``network`` the store also listens on TCP, at ``endpoint``. Ranks of the same launch use ``file``."""
        self.counters = ShadowCounters()
        self.file = self.endpoint = f"ipc://{directory}/{name}"
        ports = [Port(listen(self.file), [transport])]
        if network is not None:
            tcp_port = network.bind("127.0.0.1")
            self.endpoint = tcp_port.endpoint
            socket = network.listen(tcp_port, 1 << 20)
            ports.append(Port(socket, [transport], network.listen_on_extra_ports(socket, tcp_port)))
        self.store = ShadowStore(capacity, LAYOUT.block_bytes)
        self.server = ShadowServer(ports, LAYOUT, self.store, self.counters)
        self._started = False
        if start:
            self.start()

    def start(self) -> None:
        self._started = True
        self.server.start()

    def stop(self) -> None:
        if self._started:
            self._started = False
            self.server.stop()

    def has(self, keys: list[bytes]) -> int:
        """How many blocks a lookup finds; all of them have the right bytes."""
        there = self.store.pin(keys)
        for block, key in zip(self.store.memory[there], keys, strict=False):
            assert np.array_equal(block, content(key))
        self.store.unpin(keys[: len(there)])
        check_invariants(self.store)
        return len(there)

    def live(self, key: bytes) -> int:
        """How many running requests have this block in their context."""
        with self.store._lock:
            index = self.store._index
            return sum(key in index.path(leaf) for _, leaf, _ in index.running())


class Peer:
    """A peer whose protocol messages the test writes by hand."""

    def __init__(
        self,
        store: Store,
        launch: str,
        transport: Transport,
        group: int = 0,
        epoch: int = 1,
        size: int = 4096,
        network: Network | None = None,
    ) -> None:
        self._socket = Network(None).dial(store.file) if network is None else network.dial(store.endpoint)
        self._transport = transport
        self.session = window_name(launch, group, epoch, 0, time.monotonic_ns())
        self.window = transport.offer(self.session, size)
        self._accepted = False
        #: the payload that is sent with each parcel, by sequence number
        self._along: dict[int, bytes] = {}
        self.hello = HelloMessage(
            session=self.session,
            launch=launch,
            group=str(group),
            epoch=epoch,
            layout=LAYOUT,
            transport=transport.name,
            window=self.window.descriptor,
            window_bytes=size,
        )

    def say(self, message: ToStore) -> None:
        along = self._along.pop(message.sequence, None) if isinstance(message, ParcelMessage) else None
        self.raw(msgspec.msgpack.encode(message), *([] if along is None else [along]))

    def raw(self, *frames: bytes) -> None:
        self._socket.send_multipart(frames)

    def hears(self, seconds: float = 3.0) -> FromStore | None:
        if not self._socket.poll(seconds * 1000):
            return None
        message = msgspec.msgpack.decode(self._socket.recv(), type=FromStore)
        if isinstance(message, AcceptMessage):
            self.window.accepted(message.window)
            self._accepted = True
        return message

    def ask(self, message: ToStore) -> FromStore:
        self.say(message)
        answer = self.hears()
        assert answer is not None
        return answer

    def parcel(self, keys: list[bytes], number: int, offset: int = 0, **changes: Any) -> ParcelMessage:
        """A valid parcel, with its bytes in the window; ``changes`` overrides its fields."""
        for position, key in enumerate(keys):
            start = offset + position * LAYOUT.block_bytes
            self.window.bytes[start : start + LAYOUT.block_bytes] = content(key)
        if self._accepted and (along := self.window.push(offset, len(keys) * LAYOUT.block_bytes)) is not None:
            self._along[number] = bytes(along)
        checksums = [checksum(content(key).data) for key in keys]
        parcel = ParcelMessage(
            session=self.session,
            sequence=number,
            offset=offset,
            runs=[Run(len(keys), None, ORIGIN)],
            keys=keys,
            checksums=checksums,
            tokens=tokens_of(keys),
            digests=[] if self._transport.authentic else [digest(content(key).data) for key in keys],
        )
        return msgspec.structs.replace(parcel, **changes)

    def close(self) -> None:
        self._socket.close()
        self.window.close()


class Proxy:
    """A proxy between sources and a store, which passes each message to the store through ``harm``."""

    def __init__(self, directory: Any, store: Store) -> None:
        self.endpoint = f"ipc://{directory}/proxy"
        self._behind = store.file
        #: takes the decoded and the raw message; returns the frames to forward
        self.harm: Callable[[Any, bytes], list[bytes]] = lambda message, data: [data]
        #: takes a parcel's payload; returns the payload frames to forward
        self.harm_along: Callable[[bytes], list[bytes]] = lambda along: [along]
        self.seen: list[Any] = []
        self._stopping = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def once(self, kind: type, harm: Callable[[Any, bytes], list[bytes]], after: int = 0) -> threading.Event:
        """Apply ``harm`` to one message of this type, after ``after`` others. The returned event is set at that
        point."""
        done = threading.Event()
        passed = 0

        def choose(message: Any, data: bytes) -> list[bytes]:
            nonlocal passed
            if done.is_set() or not isinstance(message, kind):
                return [data]
            passed += 1
            if passed <= after:
                return [data]
            done.set()
            return harm(message, data)

        self.harm = choose
        return done

    def _run(self) -> None:
        context = zmq.Context.instance()
        front = context.socket(zmq.ROUTER)
        front.bind(self.endpoint)
        behind: dict[bytes, zmq.Socket] = {}
        poller = zmq.Poller()
        poller.register(front, zmq.POLLIN)
        while not self._stopping:
            for socket, _ in poller.poll(20):
                if socket is not front:
                    name = next(name for name, other in behind.items() if other is socket)
                    front.send_multipart([name, socket.recv()])
                    continue
                name, data, *along = front.recv_multipart()
                if name not in behind:
                    behind[name] = Network(None).dial(self._behind)
                    poller.register(behind[name], zmq.POLLIN)
                message = msgspec.msgpack.decode(data, type=ToStore)
                self.seen.append(message)
                for part in self.harm(message, data):
                    behind[name].send_multipart([part, *(self.harm_along(along[0]) if along else [])])
        for socket in [front, *behind.values()]:
            socket.close(linger=0)

    def stop(self) -> None:
        self._stopping = True
        self._thread.join()
