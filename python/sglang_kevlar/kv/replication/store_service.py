"""A shadow store together with its server and its sockets, as the store's process runs them."""

from __future__ import annotations

from dataclasses import dataclass

from sglang_kevlar.config.keys import ClusterKey
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.replication.links import Links
from sglang_kevlar.kv.replication.protocol import Layout, ShadowCounters
from sglang_kevlar.kv.replication.server import Port, ShadowServer
from sglang_kevlar.kv.replication.sockets import Network, TcpPort, listen
from sglang_kevlar.kv.replication.store import ShadowStore


@dataclass(frozen=True)
class StoreSpec:
    args: KevlarArgs
    key: ClusterKey | None
    layout: Layout
    #: in blocks
    capacity: int
    #: where ranks of the same launch connect, and where others do
    endpoint: str
    tcp_port: TcpPort | None
    #: the memfd for the blocks; -1 for memory that no other process maps
    descriptor: int = -1


class StoreService:
    def __init__(self, spec: StoreSpec) -> None:
        network = self._network = Network(spec.key)
        links, block_bytes = Links(spec.args, network), spec.layout.block_bytes
        ports = [Port(listen(spec.endpoint), [links.near])]
        if spec.tcp_port is not None:
            largest = max(block_bytes, links.tcp.push_bytes)
            ports.append(Port(network.listen(spec.tcp_port, largest), {links.far, links.tcp}))
        self._counters = ShadowCounters()
        self.store = ShadowStore(spec.capacity, block_bytes, spec.descriptor)
        self.server = ShadowServer(ports, spec.layout, self.store, self._counters)

    def counters(self) -> ShadowCounters:
        return self._counters
