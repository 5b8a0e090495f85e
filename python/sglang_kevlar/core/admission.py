"""Admission: the hold queue for requests that no group serves now, and the trials of suspected poison requests."""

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
    #: The smallest leaves first: migrated requests before new ones, and each kind in arrival order.
    place: tuple[bool, int]


class HoldQueue:
    """Requests that are on no group.

    Thousands may wait, and after each message of a group the dispatcher asks which one may leave. So requests with the
    same queue key share a queue, and only the head of each queue is examined.
    """

    def __init__(self, args: FailoverSettings, queue_key: Callable[[str], Hashable] = lambda rid: None) -> None:
        """``queue_key``: equal for requests that may leave under the same conditions."""
        self._args = args
        self._queue_key = queue_key
        self._count = 0
        #: by whether the requests are new, and by their queue key
        self._queues: dict[Hashable, OrderedDict[str, Held]] = {}
        #: the queue of each request
        self._names: dict[str, Hashable] = {}

    def __len__(self) -> int:
        return len(self._names)

    def __contains__(self, rid: str) -> bool:
        return rid in self._names

    def hold(self, rid: str, now: float, redirected: bool, begun: bool = False) -> bool:
        """Add a request. Returns False if the queue is full.

        A migrated request is always taken, because it was accepted before; there are never more of those than requests
        in flight, so the queue stays bounded. The same goes for a request of a call that has ``begun``: a batch may
        have more prompts than the queue has places, and would fail as a whole.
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
        """Move those of these requests that are held to the queues of their new keys."""
        changed = [held for rid in rids if (held := self.remove(rid)) is not None]
        for name in {self._put(held) for held in changed}:
            in_order = sorted(self._queues[name].values(), key=attrgetter("place"))
            self._queues[name] = OrderedDict((held.rid, held) for held in in_order)

    def first(self, served: Callable[[str], bool] = lambda rid: True) -> Held | None:
        """The request that may leave next. ``served`` says whether a request may, and with it all of the same key."""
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
        # All requests have the same timeout, so each queue is ordered by deadline.
        over = [
            held
            for queue in self._queues.values()
            for held in takewhile(lambda held: held.deadline <= now, queue.values())
        ]
        for held in over:
            self.remove(held.rid)
        return over


#: how long the suspects of a first crash are dispatched one at a time
FIRST_CRASH_TRIAL_S = 1.0
#: How long a suspect runs alone. A long prefill may take longer, but the other requests have waited enough by then.
MAX_TRIAL_S = 10.0


class SuspectTrials:
    """Paces held requests that may have crashed their last group (suspected poison requests).

    A request is a suspect if its group crashed before the request had a token there. After one such crash the cause is
    mostly something else. So suspects are dispatched one at a time, for a second at most, and only after the migrated
    streams have resumed. After two such crashes a suspect runs alone, where it cannot take another request down: only
    then does a third crash prove that it is the cause. The hold queue bounds the number of suspects.
    """

    def __init__(self) -> None:
        #: held suspects, and since when each could have been dispatched; None while no group could take it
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
        return self.is_in_progress(now) and self._on_trial is not None and runs_in_isolation(self._on_trial)

    def may_dispatch(self, entry: Entry, settled: bool, now: float) -> bool:
        """Whether ``entry`` may be dispatched now. Ask only while a group could take it.

        ``settled``: all other migrated requests have had a token from their new group.
        """
        if entry.rid not in self._held:
            return not self.alone(now)
        since = self._held[entry.rid]
        if since is None:
            # If the wait had begun before a group came back, all suspects would go there at once.
            since = self._held[entry.rid] = now
        if now - since > (MAX_TRIAL_S if runs_in_isolation(entry) else FIRST_CRASH_TRIAL_S):
            return not self.alone(now)
        return settled and not self.is_in_progress(now)

    def is_in_progress(self, now: float) -> bool:
        """Whether a suspect is being tried, so that no other one may go yet."""
        entry = self._on_trial
        if entry is None or entry.attempt is None or not entry.suspect:
            return False
        return now - entry.attempt.sent_at <= MAX_TRIAL_S


def runs_in_isolation(entry: Entry) -> bool:
    return entry.suspect and len(entry.crashes_without_progress) + len(entry.intake_crashes) > 1
