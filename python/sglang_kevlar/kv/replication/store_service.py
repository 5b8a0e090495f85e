"""A shadow store with its transports, and the server through which KV reaches the store while a rank is attached."""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass
from typing import NamedTuple

from sglang_kevlar.config.keys import ClusterKey
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.replication.links import Links
from sglang_kevlar.kv.replication.protocol import Layout, ShadowCounters
from sglang_kevlar.kv.replication.server import Port, ShadowServer
from sglang_kevlar.kv.replication.sockets import Network, TcpPort, listen
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.runtime.processes.linux import ProcessId, identify
from sglang_kevlar.runtime.processes.process import record, recorded

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class StoreSpec:
    """What a rank asks of its store."""

    args: KevlarArgs
    key: ClusterKey | None
    #: what sources must match
    layout: Layout
    #: What the previous rank's blocks must match. Unlike `layout`, it has no TP rank if all have the same blocks.
    kept_layout: Layout
    #: In blocks. A store that is kept also keeps its size, because the size of a KV pool varies from start to start.
    capacity: int
    epoch: int
    #: where ranks of the same launch connect, and where others do
    endpoint: str
    tcp_port: TcpPort | None


class StoreMemory(NamedTuple):
    #: where a process of the same user opens the memory
    path: str
    blocks: int


def record_owner(address: str) -> None:
    """Record that this process listens at the socket ``address``, so that a rank can kill it if it hangs.

    The socket's credentials would not do: under gVisor, they may name the rank itself.
    """
    directory, name = os.path.split(address)
    process = identify(os.getpid())
    assert process is not None
    record(directory, f"{name}.owner", process)


def recorded_owner(address: str) -> ProcessId | None:
    directory, name = os.path.split(address)
    return next(iter(recorded(directory, f"{name}.owner")), None)


class StoreService:
    #: of the rank that has attached last
    server: ShadowServer

    def __init__(self, spec: StoreSpec, descriptor: int = -1) -> None:
        """``descriptor``: an empty memfd for the blocks; without one, no other process can read them."""
        self._spec, self._network = spec, Network(spec.key)
        self._links = Links(spec.args, self._network)
        if descriptor >= 0:
            os.ftruncate(descriptor, spec.capacity * spec.layout.block_bytes)  # allocated on first write
        self.store = ShadowStore(spec.capacity, spec.layout.block_bytes, descriptor)
        self._counters = ShadowCounters()

    def can_serve(self, spec: StoreSpec) -> bool:
        if different := spec.kept_layout.differences(self._spec.kept_layout):
            logger.warning("The KV that the previous rank has left in the store is discarded: %s", "; ".join(different))
        return not different and spec.key == self._spec.key

    def attach(self, spec: StoreSpec) -> StoreMemory:
        """Make the `server` for a rank. The previous server must have stopped."""
        self.store.hand_over()
        links = self._links
        ports = [Port(listen(spec.endpoint), [links.near])]
        if spec.tcp_port is not None:
            largest = max(spec.layout.block_bytes, links.tcp.push_bytes)
            socket = self._network.listen(spec.tcp_port, largest)
            extra_ports = self._network.listen_on_extra_ports(socket, spec.tcp_port)
            ports.append(Port(socket, {links.far, links.tcp}, extra_ports))
        self._counters = ShadowCounters(store_tokens=len(self.store) * spec.layout.block_tokens)
        self.server = ShadowServer(ports, spec.layout, self.store, self._counters)
        return StoreMemory(f"/proc/{os.getpid()}/fd/{self.store.descriptor}", len(self.store.memory))

    def counters(self) -> ShadowCounters:
        return self._counters

    def close(self) -> None:
        """The server must have stopped."""
        self._network.close()
        os.close(self.store.descriptor)
