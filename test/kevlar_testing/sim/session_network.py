"""Connections between the frontends and gateways of `session_sim`.

A connection has two ordered directions with head-of-line blocking, like TCP. To exercise the sequence numbers, single
frames are nevertheless lost, duplicated and reordered. The peer sees a close after all earlier data has arrived, or
never if the host is lost.
"""

from __future__ import annotations

from collections import deque

from kevlar_testing.sim.faults import Faults
from sglang_kevlar.cluster.protocol import FromGroup, ToGroup, encode

#: maximum seconds that a message is in flight, without a partition
LONGEST_DELAY = 1.4


class Direction:
    """One direction of a connection. ``None`` in the data means that the sender has closed the connection."""

    def __init__(self, faults: Faults, connection: Connection, kind: str) -> None:
        self.faults, self.connection, self.kind = faults, connection, kind
        self._moving: deque[tuple[float, bytes | None]] = deque()
        self.cut = False
        self.ended = False

    def send(self, data: bytes | None, now: float) -> None:
        faults, connection = self.faults, self.connection
        if self.ended or connection.gone:
            return
        at = max(now, self._moving[-1][0] if self._moving else 0.0)
        if data is None:
            self.ended = True
        elif faults.should_inject(f"{self.kind} lost", 0.002):
            connection.harmed = connection.hindered = True
            return
        elif faults.should_inject(f"{self.kind} doubled", 0.002):
            connection.harmed = True
            self._moving.append((at, data))
        elif faults.should_inject(f"{self.kind} overtaken", 0.002) and self._moving and self._moving[-1][1] is not None:
            connection.harmed = True
            self._moving.insert(len(self._moving) - 1, (self._moving[-1][0], data))
            return
        if faults.should_inject(f"{self.kind} delayed", 0.05):
            connection.hindered = True
            # Data that trickles in for longer than a lease would keep alive a session that ended long ago.
            at = max(at, min(at + faults.random.choice([0.05, 0.2, 1.0]), now + LONGEST_DELAY))
        self._moving.append((at, data))

    def arrive(self, now: float) -> list[bytes | None]:
        arrived: list[bytes | None] = []
        if not self.cut and not self.connection.gone:
            while self._moving and self._moving[0][0] <= now:
                arrived.append(self._moving.popleft()[1])
        return arrived


class Connection:
    def __init__(self, faults: Faults, sender: bytes, group: str, frontend: int, at: float) -> None:
        self.sender, self.group, self.frontend = sender, group, frontend
        self.up = Direction(faults, self, "from group")
        self.down = Direction(faults, self, "to group")
        #: when the connection is established at both ends
        self.at: float | None = at
        self._told = False
        self._left = False
        #: Its history, which justifies a session's end: delayed or dropped data, a wrong sequence number, a close, and
        #: the end of its session at either endpoint.
        self.hindered = self.harmed = self.closed = self.ended = False
        #: all messages are dropped silently
        self.gone = False

    def news(self, now: float) -> bool:
        """Whether the group learns at this moment that the connection is established."""
        if self._told or self.gone or self.at is None or now < self.at or self.down.cut:
            return False
        self._told = True
        return True

    def send_up(self, message: FromGroup, now: float) -> None:
        self.up.send(encode(message), now)

    def send_down(self, message: ToGroup, now: float) -> None:
        self.down.send(encode(message), now)

    def arrived_up(self, now: float) -> list[bytes | None]:
        """After the frontend has hung up, it reads only the close of the connection."""
        arrived = self.up.arrive(now)
        return [data for data in arrived if data is None] if self._left else arrived

    def arrived_down(self, now: float) -> list[bytes | None]:
        return self.down.arrive(now)

    def close_up(self, now: float) -> None:
        """The group's end closes."""
        self.closed = self.ended = True
        self.up.send(None, now)

    def hang_up_down(self, now: float) -> None:
        """The frontend's end reads no more, and closes after a while."""
        self.closed = self.ended = self._left = True
        self.down.send(None, now + 1.0)

    def die_up(self, now: float) -> None:
        """The group's process crashes. Its kernel closes the connection, unless the host fails as well."""
        self.hindered = True
        if self.up.faults.should_inject("host dies", 0.3):
            self.gone = True
        else:
            self.close_up(now)


class Network:
    def __init__(self, faults: Faults) -> None:
        self.faults = faults
        self.connections: list[Connection] = []
        self._new: list[Connection] = []
        self._count = 0
        self._cuts: dict[tuple[str, int, str], int] = {}

    def dial(self, group: str, frontend: int, now: float) -> Connection:
        self._count += 1
        sender = b"\0" + self._count.to_bytes(4, "big")
        late = self.faults.random.choice([0.0, 0.1, 0.5])
        connection = Connection(self.faults, sender, group, frontend, now + late)
        self.connections.append(connection)
        self._new.append(connection)
        self._apply(connection)
        return connection

    def accepted(self, frontend: int) -> list[Connection]:
        new = [connection for connection in self._new if connection.frontend == frontend]
        self._new = [connection for connection in self._new if connection.frontend != frontend]
        return new

    def die(self, frontend: str, now: float) -> None:
        """A frontend's process crashes. To groups that connect meanwhile, its successor appears to start at once."""
        host = self.faults.should_inject("frontend's host dies", 0.3)
        self._new = [c for c in self._new if f"frontend{c.frontend}" != frontend]
        for connection in self.connections:
            if f"frontend{connection.frontend}" == frontend:
                connection.hindered = connection.closed = True
                if host:
                    connection.gone = True
                else:
                    connection.down.send(None, now)

    def hinder(self, name: str) -> None:
        for connection in self.connections:
            if name in (connection.group, f"frontend{connection.frontend}"):
                connection.hindered = True

    def hinder_all(self) -> None:
        for connection in self.connections:
            connection.hindered = True

    def move(self, now: float) -> None:
        """Forget finished connections."""
        if len(self.connections) > 100:
            self.connections = [c for c in self.connections if not (c.gone or (c.up.ended and c.down.ended))]

    def inject_faults(self, now: float, groups: list[str]) -> None:
        faults = self.faults
        for key in list(self._cuts):
            self._cuts[key] -= 1
            if self._cuts[key] <= 0 or faults.over:
                del self._cuts[key]
        for group in groups:
            for frontend in (0, 1):
                for way in ("up", "down"):
                    if faults.should_inject(f"cut {way}", 0.002):
                        self._cuts[group, frontend, way] = faults.random.choice([4, 20, 60, 150])
        for connection in self.connections:
            self._apply(connection)
            if connection.closed or connection.gone:
                continue
            if faults.should_inject("connection dropped", 0.002):
                # Each endpoint sees the close at a different time.
                connection.closed = True
                connection.up.send(None, now)
                connection.down.send(None, now)
            elif faults.should_inject("connection lost unseen", 0.001):
                connection.hindered = connection.gone = True

    def _apply(self, connection: Connection) -> None:
        connection.up.cut = (connection.group, connection.frontend, "up") in self._cuts
        connection.down.cut = (connection.group, connection.frontend, "down") in self._cuts
        if connection.up.cut or connection.down.cut:
            connection.hindered = True
