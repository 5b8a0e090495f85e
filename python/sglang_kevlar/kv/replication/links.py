"""The transports over which a rank's KV reaches the stores of other ranks."""

from __future__ import annotations

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.replication.sockets import Network, is_network
from sglang_kevlar.kv.transport import Transport, choose

#: the address of ranks that no other host connects to
LOOPBACK = "127.0.0.1"


class Links:
    def __init__(self, args: KevlarArgs, network: Network) -> None:
        """Raises TransportError."""
        #: `near` is the transport to ranks with an IPC endpoint, and `far` to ranks with a network endpoint.
        self.near = choose(args.shadow_transport, args.advertise or LOOPBACK)
        self.tcp = self.near if self.near.name == "tcp" else choose("tcp", LOOPBACK)
        self.far = self.tcp if self.near.name == "shm" else self.near
        self.dial = network.dial

    def transport_to(self, endpoint: str) -> Transport:
        return self.far if is_network(endpoint) else self.near
