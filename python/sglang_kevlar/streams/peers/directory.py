"""Finds the frontend that has a kept request: this one, a peer, or a peer that was lost.

All frontends choose the same one to continue a request of a lost frontend (`records.heir`). If that one cannot, they
choose the next one. Two frontends that have no connection to each other may both continue the request. That costs work
but no exactness: each event that a client has names the frontend that it came from, and only a frontend with the same
events continues behind it (`streams.resumable.lineage`). When two frontends that run the same request are connected,
one of them ends its run, unless a client has read some of that run (`Directory.apply`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import TypeAlias

from sglang_kevlar.streams.peers.protocol import CompleteMessage, Name, OpenedMessage, Record, name_of
from sglang_kevlar.streams.peers.record_store import Source, StreamRecord, make_room, preferred_group
from sglang_kevlar.streams.resumable.lineage import EventId, Lineage

#: (principal, key)
Identity: TypeAlias = tuple[str, str]


@dataclass(eq=False)
class Run:
    """A kept request that runs at this frontend."""

    rid: str
    identity: Identity
    lineage: Lineage
    #: whether a client may have been given events of this request
    read: bool = False

    @property
    def name(self) -> Name:
        return self.identity[0], self.rid


@dataclass(frozen=True)
class Local:
    rid: str


@dataclass(frozen=True)
class Remote:
    """The peer with this ``name`` has the request, and answers for it."""

    name: str


@dataclass(frozen=True)
class Adopt:
    """The request was at a frontend that was lost. This frontend has to continue it."""

    record: StreamRecord
    lineage: Lineage


@dataclass(frozen=True)
class NotFound:
    """No frontend has the request."""


@dataclass(frozen=True)
class Unknown:
    """No frontend that we have heard from has the request, but those in ``missing`` may.
    The client should try again."""

    missing: tuple[str, ...]


@dataclass(frozen=True)
class NotContinuable:
    """The request is known but cannot be continued exactly. ``why`` is a text for the client."""

    why: str


Where: TypeAlias = Local | Remote | Adopt | NotFound | Unknown | NotContinuable


class Directory:
    """All kept requests that this frontend knows of, its own and those of its peers."""

    def __init__(self, name: str, tag: str, expected: Iterable[str], now: float, patience: float) -> None:
        """``tag``: name of this run of the frontend in the ids of its events. ``expected``: names of the other
        frontends.

        A frontend that has not been heard from for ``patience`` seconds is no longer expected.
        """
        self.name = name
        self.tag = tag
        self._patience = patience
        #: frontends that are expected but not connected, or have not told all their requests yet;
        #: with the time since when
        self._missing = dict.fromkeys(expected, now)
        #: frontends that have told all their requests at least once since this one started
        self._heard: set[str] = set()
        self._runs: dict[Name, Run] = {}
        self._by_identity: dict[Identity, Run] = {}
        #: connected peers, by name
        self._peers: dict[str, Source] = {}
        #: runs of frontends that were lost, by tag, with the requests that clients may still ask for
        self._lost: dict[str, Source] = {}

    # -- this frontend's

    def started(self, rid: str, identity: Identity, lineage: Lineage | None = None) -> Run:
        assert not self.in_the_way(rid, identity), f"request {rid} runs here already"
        run = Run(rid, identity, lineage or Lineage(self.tag))
        self._runs[run.name] = self._by_identity[identity] = run
        assert run.lineage.tag == self.tag
        return run

    def in_the_way(self, rid: str, identity: Identity) -> list[Run]:
        """Runs that must be dropped before this one starts, because they have its key or its id."""
        found = (self._runs.get((identity[0], rid)), self._by_identity.get(identity))
        return [run for run in dict.fromkeys(found) if run is not None]

    def dropped(self, run: Run) -> None:
        del self._runs[run.name], self._by_identity[run.identity]

    # -- peers

    def joined(self, name: str, tag: str, now: float) -> list[Adopt]:
        """A peer has connected, and replaces its earlier session.
        Returns the requests that this frontend has to continue, because an earlier run of that peer was lost."""
        assert name != self.name and tag != self.tag
        taken: list[Adopt] = []
        known = self._peers.get(name)
        if known is not None and known.incarnation != tag:
            taken = self.lost(name, now)
        elif known is not None:
            self._lost[tag] = self._peers.pop(name)
        source = self._lost.pop(tag, None) or Source(name, tag)
        source.begin()
        self._peers[name] = source
        self._missing.setdefault(name, now)
        return taken

    def lost(self, name: str, now: float) -> list[Adopt]:
        """The session of a peer has ended. Returns the requests that this frontend has to continue at once."""
        source = self._peers.pop(name)
        source.lost_at = self._missing[name] = now
        self._lost[source.incarnation] = source
        source.witnesses = {self.name: self.tag, **{peer: other.incarnation for peer, other in self._peers.items()}}
        if self._heir(source) != self.name:
            return []
        return [
            Adopt(record, self._lineage(record, source))
            for record in source.records.values()
            if record.ended is None and record.lost is None and self._elsewhere(record) is None
        ]

    def apply(self, name: str, record: Record | CompleteMessage) -> Run | None:
        """A peer tells something of its requests. Returns a run of ours that has to be dropped, because the peer runs
        the same request and keeps it. Raises `streams.peers.record_store.ContradictionError`."""
        self._peers[name].apply(record)
        if isinstance(record, CompleteMessage):
            self._missing.pop(name, None)
            self._heard.add(name)
        if not isinstance(record, OpenedMessage):
            return None
        ours = self._runs.get(name_of(record)) or self._by_identity.get((record.principal, record.key))
        if ours is None or ours.read:
            return None
        if ours.rid == record.rid:
            # The frontend that began the request has come back, or another one continues it, too.
            mine, theirs = len(ours.lineage.before), len(record.before)
            return ours if (theirs, name) < (mine, self.name) else None
        return ours if name < self.name else None

    # -- where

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
        """Find a request of ``principal`` by its identity or its id.

        ``behind``: the last event that the client has. ``refused``: peers that were asked, and cannot continue the
        request. ``begun``: the client has had an answer. If it has not, a request that only a lost frontend knew may
        simply begin again.

        ``passed_on``: a peer asks, which has chosen this frontend to continue the request.
        """
        run = self._runs.get((principal, rid or "")) if identity is None else self._by_identity.get(identity)
        found: Where | None = None
        if run is not None:
            if behind is None or run.lineage.shares(behind):
                return Local(run.rid)
            if (peer := self._with_tag(behind.tag)) is not None and peer not in refused:
                return Remote(peer)
            found = NotContinuable(
                f"request {run.rid}: what you have of it came from a frontend that is gone, and this one went on with "
                f"it before that was sent"
            )
        elif (peer := self._peer_with(identity, rid, principal, behind, refused)) is not None:
            return Remote(peer)
        else:
            found, source = self._with_a_lost_one(identity, rid, principal, behind)
            if source is not None and not passed_on and (name := self._heir(source, refused)) != self.name:
                return Remote(name)
        if found is None or (isinstance(found, NotContinuable) and behind is not None):
            # A frontend that we cannot reach may have more of the request.
            missing = [
                peer
                for peer, since in self._missing.items()
                if (begun or peer not in self._heard) and (peer in self._peers or now - since < self._patience)
            ]
            return Unknown(tuple(sorted(missing))) if missing else found or NotFound()
        return found

    def _with_a_lost_one(
        self, identity: Identity | None, rid: str | None, principal: str, behind: EventId | None
    ) -> tuple[Adopt | NotContinuable | None, Source | None]:
        """Find the request among those of lost frontends. Several may have had it, one after the other.
        Of those whose events fit to the client's, take the one that got furthest.

        Returns that frontend, too, if its request can be continued."""
        best: Adopt | NotContinuable | None = None
        of: Source | None = None
        for source in self._lost.values():
            record = _of(source, identity, rid, principal)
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
                    f"than is known here ({record.offset})"
                )
            elif self.in_the_way(name, (principal, record.opened.key)):
                best = NotContinuable(
                    f"request {name}: its frontend was lost, and this one has its key, or its id, in use"
                )
            else:
                best, of = Adopt(record, lineage), source
        return best, of if isinstance(best, Adopt) else None

    def may_be_taken_up(self, found: Adopt) -> bool:
        """Whether ``found`` is still true. The frontend that was lost may have come back since."""
        name = name_of(found.record.opened)
        return any(source.records.get(name) is found.record for source in self._lost.values()) and not (
            self._elsewhere(found.record)
        )

    def taken_up(self, name: Name) -> None:
        """This frontend continues the request now, so forget what lost frontends had of it."""
        for source in list(self._lost.values()):
            if name in source.records:
                source.drop(name)
            if not source.records:
                del self._lost[source.incarnation]

    def expire(self, until: float) -> None:
        """Forget the requests of frontends that were lost before ``until``: no client asks for them any more."""
        for source in list(self._lost.values()):
            if source.lost_at <= until:
                del self._lost[source.incarnation]

    def make_room(self, limit: int) -> None:
        """Keep the records of other frontends' requests within ``limit`` bytes."""
        make_room((*self._peers.values(), *self._lost.values()), limit)

    @property
    def peers(self) -> list[str]:
        return sorted(self._peers)

    def _lineage(self, record: StreamRecord, source: Source) -> Lineage:
        before = tuple((tag, base) for tag, base in record.opened.before)
        return Lineage(source.incarnation, before).taken_up(self.tag, record.offset)

    def _heir(self, source: Source, refused: Collection[str] = ()) -> str:
        """Name of the frontend that continues the requests of a lost one, or a request that others have ``refused``.
        It is among those that had its records then."""
        here = {self.name: self.tag, **{peer: other.incarnation for peer, other in self._peers.items()}}
        able = [name for name, tag in source.witnesses.items() if here.get(name) == tag and name not in refused]
        found = preferred_group(source.name, able)
        assert found is not None
        return found

    def _elsewhere(self, record: StreamRecord) -> str | None:
        opened = record.opened
        if self.in_the_way(opened.rid, (opened.principal, opened.key)):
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
            record = _of(source, identity, rid, principal)
            if record is None or name in refused:
                continue
            lineage = Lineage(source.incarnation, tuple((tag, base) for tag, base in record.opened.before))
            if behind is None or lineage.shares(behind):
                return name
        return None

    def _with_tag(self, tag: str) -> str | None:
        return next((name for name, source in self._peers.items() if source.incarnation == tag), None)


def _of(source: Source, identity: Identity | None, rid: str | None, principal: str) -> StreamRecord | None:
    name = (principal, rid or "") if identity is None else source.by_key.get(identity)
    return None if name is None else source.records.get(name)
