"""How the KV of a rank gets to the stores of other ranks."""

from __future__ import annotations

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.replication.sockets import Network, is_network
from sglang_kevlar.kv.transport import Transport, choose

#: where ranks are reached that nobody of another host comes to
LOOPBACK = "127.0.0.1"


class Links:
    def __init__(self, args: KevlarArgs, network: Network) -> None:
        """Raises TransportError."""
        #: how KV is sent to ranks that are reached through files, and over the network
        self.near = choose(args.shadow_transport, args.advertise or LOOPBACK)
        self.tcp = self.near if self.near.name == "tcp" else choose("tcp", LOOPBACK)
        self.far = self.tcp if self.near.name == "shm" else self.near
        self.dial = network.dial

    def transport_to(self, endpoint: str) -> Transport:
        return self.far if is_network(endpoint) else self.near
