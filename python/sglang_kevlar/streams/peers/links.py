"""Maintains one session with each peer frontend. In each pair, the frontend whose name sorts first dials.

When one Service name resolves to all frontends, the name behind an address is unknown until the handshake. So each
frontend dials every address, and disconnects from the peers that are supposed to dial it.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping
from typing import Protocol

import msgspec

from sglang_kevlar.cluster.dialler import Dialler
from sglang_kevlar.cluster.listener import Listener
from sglang_kevlar.cluster.lookup import Lookup
from sglang_kevlar.cluster.protocol import (
    GroupState,
    Identity,
    OutputsMessage,
    RequestsMessage,
    WelcomeMessage,
)
from sglang_kevlar.cluster.sessions.group_session import GroupSession
from sglang_kevlar.cluster.sessions.link import TICK_INTERVAL_S, Ended, Event, Joined, NotJoined
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.config.keys import ClusterKey
from sglang_kevlar.core import clock
from sglang_kevlar.streams.peers.protocol import PeerMessage, decoder, encode

logger = logging.getLogger(__name__)

#: Messages are batched into payloads of at most this size, unless a single message is larger.
MAX_PAYLOAD_BYTES = 4 << 20
#: The session protocol requires a worker group's epoch. Frontends have none.
_EPOCH = 0
_STATE = GroupState(epoch=_EPOCH, phase="ready")
#: Interval for redialling an address whose frontend is supposed to dial us: another frontend may have the address by
#: then.
REDIAL_INTERVAL_S = 60.0


class PeerHandler(Protocol):
    """Receives the events of peer sessions. Implemented by `streams.peers.records`."""

    def joined(self, peer: Identity) -> None: ...

    def arrived(self, name: str, messages: list[PeerMessage]) -> None: ...

    def left(self, name: str) -> None: ...


class PeerLinks:
    """All sessions with other frontends. Call its methods on the event loop's thread only."""

    def __init__(
        self,
        identity: Identity,
        addresses: Mapping[str, str],
        configuration: Configuration,
        cluster_key: ClusterKey | None,
        listener: Listener,
        handler: PeerHandler,
        tick: float = TICK_INTERVAL_S,
        service: str | None = None,
    ) -> None:
        """``identity`` is this frontend's. ``addresses`` maps each peer's name to its listen address. ``listener``
        accepts the sessions that peers dial, and ``handler`` receives the events of all sessions. ``service`` is a
        HOST:PORT that resolves to all frontends, for when their names are not known in advance."""
        self._identity = identity
        self._addresses = addresses

        def dialler_of(key: str, address: str) -> Dialler:
            end = GroupSession(identity, configuration, _STATE, clock.monotonic())
            return Dialler(address, cluster_key, end, functools.partial(self._on_dialled, key), tick=tick)

        self._dialler_of = dialler_of
        self._lookup = None if service is None else Lookup([service], self._connected, self._dial)
        self._listener = listener
        self._handler = handler
        #: Keyed by peer name, or by address with a service.
        self._diallers = {
            name: self._dialler_of(name, address) for name, address in addresses.items() if name > identity.name
        }
        #: Outgoing sessions that are established: peer name -> key in `_diallers`.
        self._dialled: dict[str, str] = {}
        #: Addresses that turned out to be our own or those of peers that dial us -> time of that handshake.
        self._skipped_since: dict[str, float] = {}
        #: The last permanent refusal that was logged, by key in `_diallers`.
        self._refusals: dict[str, str] = {}
        #: Incoming sessions: session -> peer name, and its inverse.
        self._names: dict[str, str] = {}
        self._sessions: dict[str, str] = {}

    def start(self) -> None:
        for dialler in self._diallers.values():
            dialler.start()
        if self._lookup is not None:
            self._lookup.start()

    def close(self) -> None:
        if self._lookup is not None:
            self._lookup.close()
        for dialler in self._diallers.values():
            dialler.close("the frontend is shutting down")

    def _connected(self) -> list[str]:
        return list(self._dialled.values())

    def _dial(self, addresses: list[str]) -> None:
        """Dial the frontends at these addresses, and no others."""
        now = clock.monotonic()
        for address in list(self._diallers):
            if address not in addresses or now - self._skipped_since.get(address, now) > REDIAL_INTERVAL_S:
                self._diallers.pop(address).close("the address is no longer in --peers")
                self._skipped_since.pop(address, None)
        for address in addresses:
            if address not in self._diallers:
                dialler = self._diallers[address] = self._dialler_of(address, address)
                dialler.start()

    def send(self, name: str, messages: list[PeerMessage]) -> None:
        """Send messages to a frontend. They are dropped if there is no session with it."""
        pieces: list[bytes] = []
        size = 0
        for message in messages:
            piece = encode(message)
            if pieces and size + len(piece) > MAX_PAYLOAD_BYTES:
                self._send_pieces(name, pieces)
                pieces, size = [], 0
            pieces.append(piece)
            size += len(piece)
        self._send_pieces(name, pieces)

    def reject(self, name: str, problem: str) -> None:
        """End the session with a peer after a protocol violation. The next session resends all records."""
        if (session := self._sessions.get(name)) is not None:
            self._listener.end(session, problem)
        elif name in self._dialled:
            self._diallers[self._dialled[name]].reject(problem)

    def _send_pieces(self, name: str, pieces: list[bytes]) -> None:
        payload = msgspec.msgpack.encode([msgspec.Raw(piece) for piece in pieces])
        try:
            if (session := self._sessions.get(name)) is not None:
                self._listener.requests(session, _EPOCH, payload)
            elif name in self._dialled:
                self._diallers[self._dialled[name]].outputs(_EPOCH, payload)
        except ValueError as too_large:
            self.reject(name, str(too_large))

    def on_session(self, event: Event) -> bool:
        """Act on an event of the listener. Returns False if it belongs to a session with a worker group."""
        if isinstance(event, Joined) and event.identity.kind == "frontend":
            name = event.identity.name
            if name == self._identity.name or (self._lookup is None and name not in self._addresses):
                self._listener.end(event.session, f"frontend {self._identity.name} has no {name} in its --peers")
            elif name > self._identity.name:
                self._listener.end(event.session, f"frontend {self._identity.name} dials {name}, not the other way")
            else:
                self._names[event.session] = name
                self._sessions[name] = event.session
                self._joined(event.identity)
        elif getattr(event, "session", None) not in self._names:
            return False
        elif isinstance(event, OutputsMessage):
            self._arrived(self._names[event.session], event.payload)
        elif isinstance(event, Ended):
            name = self._names.pop(event.session)
            del self._sessions[name]
            self._ended(name, event)
        return True

    def _on_dialled(self, key: str, event: Event) -> None:
        """Handle an event of the dialler ``self._diallers[key]``."""
        if isinstance(event, WelcomeMessage):
            self._welcomed(key, event.identity)
        elif isinstance(event, NotJoined) and event.retry_s is None and self._refusals.get(key) != event.reason:
            self._refusals[key] = event.reason  # log once, although the dialler keeps retrying
            logger.error("Frontend %s permanently refuses this frontend: %s", key, event.reason)
        name = next((name for name, used in self._dialled.items() if used == key), None)
        if name is not None and isinstance(event, RequestsMessage):
            self._arrived(name, event.payload)
        elif name is not None and isinstance(event, Ended):
            del self._dialled[name]
            self._ended(name, event)

    def _welcomed(self, key: str, peer: Identity | None) -> None:
        if peer is not None and self._lookup is not None and peer.name <= self._identity.name:
            self._skipped_since[key] = clock.monotonic()
            self._diallers[key].leave(f"frontend {peer.name} dials {self._identity.name}, not the other way")
        elif peer is None or peer.kind != "frontend" or (self._lookup is None and peer.name != key):
            found = "no frontend with --peers" if peer is None else f"frontend {peer.name}"
            logger.error("--peers: at %s there is %s, not %s", self._addresses.get(key, key), found, key)
            self._diallers[key].reject(f"expected frontend {key} at this address")
        else:
            self._dialled[peer.name] = key
            self._joined(peer)

    def _joined(self, peer: Identity) -> None:
        logger.info("Connected to frontend %s (%s)", peer.name, peer.url)
        self._handler.joined(peer)

    def _arrived(self, name: str, payload: bytes) -> None:
        try:
            messages = decoder.decode(payload)
        except (msgspec.MsgspecError, ValueError) as error:
            self.reject(name, f"cannot decode its records: {error}"[:300])
            return
        try:
            self._handler.arrived(name, messages)
        except Exception:
            # Without a new session, the peer would wait forever for these messages to be acknowledged.
            logger.exception("Failed to process messages from frontend %s; ending the session", name)
            self.reject(name, "its messages could not be processed")

    def _ended(self, name: str, event: Ended) -> None:
        logger.warning("Session with frontend %s ended: %s: %s", name, event.kind, event.reason)
        self._handler.left(name)
