"""The queue of requests that wait because no group has room: moved requests first, then new ones."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from itertools import takewhile
from operator import attrgetter

from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.settings import FailoverSettings


@dataclass(frozen=True)
class Held:
    rid: str
    deadline: float
    #: The least one leaves first: moved requests before new ones, and each kind in the order in which it came.
    place: tuple[bool, int]


class HoldQueue:
    """Requests that are on no group.

    Thousands may wait, and after each message of a group somebody asks who may leave. So of requests that are alike,
    only the first one is looked at.
    """

    def __init__(self, args: FailoverSettings, queue_key: Callable[[str], Hashable] = lambda rid: None) -> None:
        """``queue_key``: what a request has in common with others that may leave whenever it may."""
        self._args = args
        self._queue_key = queue_key
        self._count = 0
        #: by whether they are new, and by queue_key
        self._queues: dict[Hashable, OrderedDict[str, Held]] = {}
        #: the queue of each request
        self._names: dict[str, Hashable] = {}

    def __len__(self) -> int:
        return len(self._names)

    def __contains__(self, rid: str) -> bool:
        return rid in self._names

    def hold(self, rid: str, now: float, redirected: bool, begun: bool = False) -> bool:
        """Put a request into the queue. False: the queue is full.

        A moved request always finds a place, because it was accepted before. There are never more of those than
        requests in flight, so the queue stays bounded. The same goes for a request of a call that has ``begun``: a
        batch may have more prompts than the queue has places, and would fail as a whole.
        """
        assert rid not in self, f"request {rid} is already held"
        if not (redirected or begun) and len(self) >= self._args.hold_queue:
            return False
        self._count += 1
        self._put(Held(rid, now + self._args.hold_timeout, (not redirected, self._count)))
        return True

    def _put(self, held: Held) -> Hashable:
        name = self._names[held.rid] = held.place[0], self._queue_key(held.rid)
        self._queues.setdefault(name, OrderedDict())[held.rid] = held
        return name

    def queue_key_changed(self, rids: Iterable[str]) -> None:
        """To be called when these requests have other things in common than before, if they are held."""
        changed = [held for rid in rids if (held := self.remove(rid)) is not None]
        for name in {self._put(held) for held in changed}:
            in_order = sorted(self._queues[name].values(), key=attrgetter("place"))
            self._queues[name] = OrderedDict((held.rid, held) for held in in_order)

    def first(self, served: Callable[[str], bool] = lambda rid: True) -> Held | None:
        """The request that may leave next. ``served`` says whether a request may, and those that are like it."""
        firsts = sorted((next(iter(queue.values())) for queue in self._queues.values()), key=attrgetter("place"))
        return next((held for held in firsts if served(held.rid)), None)

    def remove(self, rid: str) -> Held | None:
        if rid not in self:
            return None
        queue = self._queues[name := self._names.pop(rid)]
        held = queue.pop(rid)
        if not queue:
            del self._queues[name]
        return held

    def expired(self, now: float) -> list[Held]:
        """Remove the requests that have waited too long, and return them."""
        # All wait equally long, so each queue is in the order of the deadlines.
        over = [
            held
            for queue in self._queues.values()
            for held in takewhile(lambda held: held.deadline <= now, queue.values())
        ]
        for held in over:
            self.remove(held.rid)
        return over


def must_wait(router_has_room: bool, degraded: bool, waiting: int) -> bool:
    """Whether a new request has to wait although a group serves.

    A new request never overtakes one that waits. With all groups up, requests wait here for moments only, and queue in
    the groups, as they do in plain SGLang. After a group was lost, new requests must not push the KV of moved requests
    out of the other groups. So they wait until there is room.
    """
    return waiting > 0 or (degraded and not router_has_room)


#: for how many seconds after a death its suspects go one at a time, if it was their first
FIRST_DEATH = 1.0
#: For how many seconds a request is tried alone.
#: A long prompt may take longer, but others have waited long enough then.
LONGEST_TRIAL = 10.0


class SuspectTrials:
    """Decides which held requests may go to a group now, because they may have killed their last one.

    A request is suspect when its group died before the request had a token there. After one such death the cause is
    mostly something else. So the suspects go one at a time, for a second at most, and only once the streams that were
    moved have gone on. After two such deaths a suspect is tried alone, where it cannot take another request down with
    it: only then does a third death prove that it is the cause. The hold queue limits how many suspects there are.
    """

    def __init__(self) -> None:
        #: suspects that are held, and since when each could have gone; None while no group could take it
        self._held: dict[str, float | None] = {}
        self._on_trial: Entry | None = None

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, rid: str) -> bool:
        return rid in self._held

    def hold(self, entry: Entry) -> None:
        """``entry`` lost its group, and is held."""
        if entry.suspect:
            self._held[entry.rid] = None

    def remove(self, rid: str) -> None:
        """The request is no longer held."""
        self._held.pop(rid, None)

    def begin(self, entry: Entry) -> None:
        """``entry`` goes to a group."""
        self.remove(entry.rid)
        if entry.suspect:
            self._on_trial = entry

    def alone(self, now: float) -> bool:
        """Whether a request is being tried alone, so that no other may begin."""
        return self.under_way(now) and self._on_trial is not None and tried_alone(self._on_trial)

    def may_go(self, entry: Entry, settled: bool, now: float) -> bool:
        """Whether ``entry`` may go to a group now. To be asked only while a group could take it.

        ``settled``: all other moved requests have had a token since.
        """
        if entry.rid not in self._held:
            return not self.alone(now)
        since = self._held[entry.rid]
        if since is None:
            # Had the wait begun before a group came back, all suspects would go there at once.
            since = self._held[entry.rid] = now
        if now - since > (LONGEST_TRIAL if tried_alone(entry) else FIRST_DEATH):
            return not self.alone(now)
        return settled and not self.under_way(now)

    def under_way(self, now: float) -> bool:
        """Whether a suspect is being tried, so that no other one may go yet."""
        entry = self._on_trial
        if entry is None or entry.attempt is None or not entry.suspect:
            return False
        return now - entry.attempt.sent_at <= LONGEST_TRIAL


def tried_alone(entry: Entry) -> bool:
    return entry.suspect and len(entry.deaths_without_progress) + len(entry.intake_deaths) > 1
