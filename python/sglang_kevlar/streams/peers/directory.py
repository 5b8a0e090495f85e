"""Locates a resumable stream: at this frontend, at a peer, or in the records of a lost peer.

All frontends choose the same successor for a lost frontend's streams (`record_store.successor_of`), and the next one
if that successor cannot resume a stream. Two partitioned frontends may both resume the same stream. That wastes work
but stays exact: each event id names the frontend that produced it, and only a frontend with the same events resumes
after it (`streams.resumable.lineage`). When two frontends that run the same request connect, one of them drops its run,
unless a client has read from that run (`Directory.apply`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import TypeAlias

from sglang_kevlar.streams.peers.protocol import CompleteMessage, Name, OpenedMessage, Record, name_of
from sglang_kevlar.streams.peers.record_store import Source, StreamRecord, evict_to_limit, successor_of
from sglang_kevlar.streams.resumable.lineage import EventId, Lineage

#: (principal, key)
Identity: TypeAlias = tuple[str, str]


@dataclass(eq=False)
class Run:
    """A resumable stream that runs at this frontend."""

    rid: str
    identity: Identity
    lineage: Lineage
    #: Whether a client may have received events of this run.
    read: bool = False

    @property
    def name(self) -> Name:
        return self.identity[0], self.rid


@dataclass(frozen=True)
class Local:
    rid: str


@dataclass(frozen=True)
class Remote:
    """The peer ``name`` is responsible for the stream."""

    name: str


@dataclass(frozen=True)
class Adopt:
    """The stream's frontend was lost, and this frontend must resume the stream."""

    record: StreamRecord
    lineage: Lineage


@dataclass(frozen=True)
class NotFound:
    """No frontend has the stream."""


@dataclass(frozen=True)
class Unknown:
    """No reachable frontend has the stream, but those in ``missing`` may. The client should retry."""

    missing: tuple[str, ...]


@dataclass(frozen=True)
class NotContinuable:
    """The stream is known but cannot be resumed exactly. ``why`` is returned to the client."""

    why: str


Where: TypeAlias = Local | Remote | Adopt | NotFound | Unknown | NotContinuable


class Directory:
    """All resumable streams that this frontend knows: its own and those of its peers."""

    def __init__(self, name: str, tag: str, expected: Iterable[str], now: float, peer_timeout_s: float) -> None:
        """``name``: this frontend's name. ``tag``: identifies this incarnation of the frontend in event ids.
        ``expected``: the names of its peers. ``peer_timeout_s``: seconds after which a missing peer is no longer
        expected."""
        self.name = name
        self.tag = tag
        self._peer_timeout_s = peer_timeout_s
        #: Expected peers that are disconnected or have not sent all their records yet, and since when.
        self._missing = dict.fromkeys(expected, now)
        #: Peers that have sent all their records at least once since this frontend started.
        self._synced: set[str] = set()
        self._runs: dict[Name, Run] = {}
        self._by_identity: dict[Identity, Run] = {}
        #: Connected peers, by name.
        self._peers: dict[str, Source] = {}
        #: Lost incarnations of peers, by tag, with the streams that clients may still request.
        self._lost: dict[str, Source] = {}

    # -- this frontend's streams

    def started(self, rid: str, identity: Identity, lineage: Lineage | None = None) -> Run:
        assert not self.conflicting_runs(rid, identity), f"request {rid} runs here already"
        run = Run(rid, identity, lineage or Lineage(self.tag))
        self._runs[run.name] = self._by_identity[identity] = run
        assert run.lineage.tag == self.tag
        return run

    def conflicting_runs(self, rid: str, identity: Identity) -> list[Run]:
        """The runs with the same key or id, which must be dropped before this one starts."""
        found = (self._runs.get((identity[0], rid)), self._by_identity.get(identity))
        return [run for run in dict.fromkeys(found) if run is not None]

    def dropped(self, run: Run) -> None:
        del self._runs[run.name], self._by_identity[run.identity]

    # -- peers

    def joined(self, name: str, tag: str, now: float) -> list[Adopt]:
        """A peer has connected, replacing any earlier session.

        Returns the streams to adopt because an earlier incarnation of that peer was lost.
        """
        assert name != self.name and tag != self.tag
        adopted: list[Adopt] = []
        known = self._peers.get(name)
        if known is not None and known.incarnation != tag:
            adopted = self.lost(name, now)
        elif known is not None:
            self._lost[tag] = self._peers.pop(name)
        source = self._lost.pop(tag, None) or Source(name, tag)
        source.begin()
        self._peers[name] = source
        self._missing.setdefault(name, now)
        return adopted

    def lost(self, name: str, now: float) -> list[Adopt]:
        """A peer's session has ended. Returns the streams that this frontend must adopt immediately."""
        source = self._peers.pop(name)
        source.lost_at = self._missing[name] = now
        self._lost[source.incarnation] = source
        source.witnesses = {self.name: self.tag, **{peer: other.incarnation for peer, other in self._peers.items()}}
        if self._successor(source) != self.name:
            return []
        return [
            Adopt(record, self._lineage(record, source))
            for record in source.records.values()
            if record.ended is None and record.lost is None and self._running_at(record) is None
        ]

    def apply(self, name: str, record: Record | CompleteMessage) -> Run | None:
        """Apply a peer's record. Raises `streams.peers.record_store.ContradictionError`.

        Returns a local run to drop, if the peer runs the same request and takes precedence.
        """
        self._peers[name].apply(record)
        if isinstance(record, CompleteMessage):
            self._missing.pop(name, None)
            self._synced.add(name)
        if not isinstance(record, OpenedMessage):
            return None
        ours = self._runs.get(name_of(record)) or self._by_identity.get((record.principal, record.key))
        if ours is None or ours.read:
            return None
        if ours.rid == record.rid:
            # The frontend that started the request has come back, or another frontend has adopted it too.
            mine, theirs = len(ours.lineage.before), len(record.before)
            return ours if (theirs, name) < (mine, self.name) else None
        return ours if name < self.name else None

    # -- lookup

    def find(
        self,
        identity: Identity | None,
        rid: str | None,
        principal: str,
        behind: EventId | None,
        now: float,
        refused: Collection[str] = (),
        begun: bool = True,
        passed_on: bool = False,
    ) -> Where:
        """Find a stream of ``principal`` by its identity or request id.

        ``behind``: the last event that the client received.
        ``refused``: peers that were already asked and cannot resume the stream.
        ``begun``: the client has received a response. If not, a request that only a lost frontend knew may restart.
        ``passed_on``: the caller is a peer that has chosen this frontend to resume the stream.
        """
        run = self._runs.get((principal, rid or "")) if identity is None else self._by_identity.get(identity)
        found: Where | None = None
        if run is not None:
            if behind is None or run.lineage.shares(behind):
                return Local(run.rid)
            if (peer := self._with_tag(behind.tag)) is not None and peer not in refused:
                return Remote(peer)
            found = NotContinuable(
                f"request {run.rid}: your last event came from a frontend that is gone, and this frontend "
                f"resumed the request from an earlier event"
            )
        elif (peer := self._peer_with(identity, rid, principal, behind, refused)) is not None:
            return Remote(peer)
        else:
            found, source = self._find_in_lost(identity, rid, principal, behind)
            if source is not None and not passed_on and (name := self._successor(source, refused)) != self.name:
                return Remote(name)
        if found is None or (isinstance(found, NotContinuable) and behind is not None):
            # An unreachable frontend may have more of the stream.
            missing = self._unreachable_peers(now, begun)
            return Unknown(missing) if missing else found or NotFound()
        return found

    def _unreachable_peers(self, now: float, begun: bool) -> tuple[str, ...]:
        """The frontends that are not connected, and may have a stream that this frontend does not know."""
        return tuple(
            peer
            for peer, since in sorted(self._missing.items())
            if (begun or peer not in self._synced) and (peer in self._peers or now - since < self._peer_timeout_s)
        )

    def _find_in_lost(
        self, identity: Identity | None, rid: str | None, principal: str, behind: EventId | None
    ) -> tuple[Adopt | NotContinuable | None, Source | None]:
        """Find the stream in the records of lost frontends, several of which may have had it in succession.

        Picks the longest record that is consistent with the client's events. Also returns that record's frontend, if
        the stream can be resumed.
        """
        best: Adopt | NotContinuable | None = None
        best_source: Source | None = None
        for source in self._lost.values():
            record = _find_record(source, identity, rid, principal)
            if record is None:
                continue
            if isinstance(best, Adopt) and best.record.offset >= record.offset:
                continue
            name, lineage = record.opened.rid, self._lineage(record, source)
            if record.lost is not None:
                best = best or NotContinuable(f"request {name}: its frontend was lost, and {record.lost}")
            elif behind is not None and not lineage.shares(behind):
                best = best or NotContinuable(
                    f"request {name}: its frontend was lost, and had sent more of it ({behind.offset} tokens) "
                    f"than this frontend has recorded ({record.offset})"
                )
            elif self.conflicting_runs(name, (principal, record.opened.key)):
                best = NotContinuable(
                    f"request {name}: its frontend was lost, and its key or id is already in use on this frontend"
                )
            else:
                best, best_source = Adopt(record, lineage), source
        return best, best_source if isinstance(best, Adopt) else None

    def may_be_adopted(self, found: Adopt) -> bool:
        """Whether ``found`` is still valid. The lost frontend may have come back in the meantime."""
        name = name_of(found.record.opened)
        return any(source.records.get(name) is found.record for source in self._lost.values()) and not (
            self._running_at(found.record)
        )

    def taken_up(self, name: Name) -> None:
        """This frontend has adopted the stream, so drop the lost frontends' records of it."""
        for source in list(self._lost.values()):
            if name in source.records:
                source.drop(name)
            if not source.records:
                del self._lost[source.incarnation]

    def expire(self, until: float) -> None:
        """Drop the records of frontends that were lost by ``until``, which clients no longer request."""
        for source in list(self._lost.values()):
            if source.lost_at <= until:
                del self._lost[source.incarnation]

    def evict_to_limit(self, limit: int) -> None:
        """Keep the records of peers' streams within ``limit`` bytes."""
        evict_to_limit((*self._peers.values(), *self._lost.values()), limit)

    @property
    def peers(self) -> list[str]:
        return sorted(self._peers)

    def _lineage(self, record: StreamRecord, source: Source) -> Lineage:
        before = tuple((tag, base) for tag, base in record.opened.before)
        return Lineage(source.incarnation, before).taken_up(self.tag, record.offset)

    def _successor(self, source: Source, refused: Collection[str] = ()) -> str:
        """The frontend that adopts a lost frontend's streams, skipping those that have ``refused``.

        Only frontends that had its records when it was lost are candidates.
        """
        connected = {self.name: self.tag, **{peer: other.incarnation for peer, other in self._peers.items()}}
        candidates = [
            name for name, tag in source.witnesses.items() if connected.get(name) == tag and name not in refused
        ]
        found = successor_of(source.name, candidates)
        assert found is not None
        return found

    def _running_at(self, record: StreamRecord) -> str | None:
        opened = record.opened
        if self.conflicting_runs(opened.rid, (opened.principal, opened.key)):
            return self.name
        return self._peer_with(None, opened.rid, opened.principal, None)

    def _peer_with(
        self,
        identity: Identity | None,
        rid: str | None,
        principal: str,
        behind: EventId | None,
        refused: Collection[str] = (),
    ) -> str | None:
        for name, source in self._peers.items():
            record = _find_record(source, identity, rid, principal)
            if record is None or name in refused:
                continue
            lineage = Lineage(source.incarnation, tuple((tag, base) for tag, base in record.opened.before))
            if behind is None or lineage.shares(behind):
                return name
        return None

    def _with_tag(self, tag: str) -> str | None:
        return next((name for name, source in self._peers.items() if source.incarnation == tag), None)


def _find_record(source: Source, identity: Identity | None, rid: str | None, principal: str) -> StreamRecord | None:
    name = (principal, rid or "") if identity is None else source.by_key.get(identity)
    return None if name is None else source.records.get(name)
