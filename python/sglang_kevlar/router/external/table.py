"""The plain SGLang servers that one frontend knows. They come and go while it runs.

`core.membership` does the same for groups of this host. The frontend cannot start or end a plain server. When one
comes back at its address, that is a new epoch.
"""

from __future__ import annotations

from collections.abc import Hashable
from itertools import count

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import REMOVED, Half, KnownGroup
from sglang_kevlar.core.membership import Event, GroupTable

#: How many there may be. Then the one that has been away for longest makes room.
MOST_SERVERS = 1024
#: For so many seconds after a loss new requests leave room for those that moved. By then their prompts are computed.
SETTLED = 60.0


class TooManyWorkersError(Exception):
    """There are as many servers as there may be, and all of them answer."""


class WorkerAddress(msgspec.Struct, frozen=True):
    """How a server was named, for the next frontend when this one dies."""

    url: str
    #: its API key; None if it gets what the client sent
    key: str | None = None
    #: the pod that it runs in, if it was found by that
    pod: str = ""
    #: the labels by which that was found
    labels: str = ""


def named_by_flags(args: KevlarArgs, key: str | None) -> list[WorkerAddress]:
    """The servers of --worker-urls. ``key``: the one of --api-key."""
    return [WorkerAddress(url, args.worker_api_key or key) for url in args.worker_urls]


class ExternalWorker(KnownGroup):
    exact = False

    def __init__(self, group: int, named: WorkerAddress, args: KevlarArgs) -> None:
        super().__init__(group, "active", args)
        self.named = named
        #: since when nobody answers there (monotonic time)
        self.away_since: float | None = None
        #: why it does not serve, as far as this process has asked it
        self.unfit = ""
        #: whether it has to show that it makes tokens before it serves again
        self.in_doubt = False
        #: how long it gets no requests after it was given up
        self.backoff = Backoff(args.restart_backoff, args.restart_backoff_max)

    @property
    def url(self) -> str:
        return self.named.url


class ExternalWorkerTable(GroupTable[ExternalWorker]):
    _args: KevlarArgs

    def __init__(self, args: KevlarArgs, first: int) -> None:
        """``first``: the id of the first server."""
        super().__init__(args)
        self._first = first
        #: the last epoch of each id that no server has now, so that the next one uses no number again
        self._epochs: dict[int, int] = {}

    def add(self, named: WorkerAddress) -> ExternalWorker:
        """A server with a new URL has come. Raises TooManyWorkersError."""
        if len(self.groups) >= MOST_SERVERS:
            raise TooManyWorkersError(f"there are {MOST_SERVERS} servers already, and all of them answer")
        group = next(id for id in count(self._first) if id not in self.groups)
        g = self.groups[group] = ExternalWorker(group, named, self._args)
        g.lifecycle.epoch = self._epochs.pop(group, 0)
        return g

    def longest_away(self) -> ExternalWorker | None:
        away = [(g.away_since, g.id) for g in self.groups.values() if g.away_since is not None]
        return self.groups[min(away)[1]] if away else None

    def forget(self, g: ExternalWorker, now: float) -> list[Event]:
        """The server has left. Its id may be used again."""
        events = self.ends(g, g.epoch, Loss("left", REMOVED, now), now)
        del self.groups[g.id]
        self._epochs[g.id] = g.epoch
        return events

    def answers(self, g: ExternalWorker, capacity: int, now: float, half: Half = "") -> list[Event]:
        """The server answers and may serve. ``capacity``: how many tokens of KV it can hold."""
        g.role, g.away_since, g.unfit, g.in_doubt, g.half = "active", None, "", False, half
        return self.begins(g, {"max_total_num_tokens": capacity}, now)

    def is_away(self, g: ExternalWorker, why: str, now: float) -> None:
        """Nobody answers there."""
        g.away_since = now if g.away_since is None else g.away_since
        g.unfit = g.lifecycle.cause or why
        if now - g.away_since >= SETTLED:
            g.role = "standby"

    def ends(self, g: ExternalWorker, epoch: int, loss: Loss, now: float) -> list[Event]:
        if events := super().ends(g, epoch, loss, now):
            g.in_doubt = loss.kind == "hang"  # the process that hangs may still answer
        return events

    def suspect(self, g: ExternalWorker, why: str) -> list[Event]:
        """``why``: what may be wrong with it; empty if nothing is."""
        g.lifecycle.watch.suspicions = (why,) if why else ()
        return self._tell_suspicion(g)


#: after this share of the time a server is suspect, and others are preferred
SUSPECT_AFTER = 0.25
#: Only time in which we looked counts as silence: two looks are at most this many seconds apart.
MOST_BETWEEN = 3.0


class WorkerPoll(msgspec.Struct, frozen=True):
    """One look at a server that answers."""

    #: how many requests it has of ours
    requests: int
    #: how many tokens have come from it
    tokens: int
    #: how many tokens it may have to compute before the next one comes: of our prompts, and of those it tells about
    prompts: int
    #: what it says of its load. Any change is a sign of progress.
    load: Hashable = None


class WorkerSilence:
    """Whether a plain SGLang server hangs that still answers over HTTP.

    From outside, a scheduler that hangs looks like one that computes a long prompt: no request of the server gets a
    token. So the server may be silent for as long as its prompts take, and any sign of progress begins that time anew.
    """

    def __init__(self, args: KevlarArgs) -> None:
        self._args = args
        self._last: WorkerPoll | None = None
        self._looked_at = 0.0
        self._silent = 0.0
        self.suspicion = ""

    def look(self, look: WorkerPoll, now: float) -> Loss | None:
        last, self._last = self._last, look
        passed, self._looked_at = min(now - self._looked_at, MOST_BETWEEN), now
        quiet = last is not None and (last.tokens, last.load) == (look.tokens, look.load)
        self._silent = self._silent + passed if quiet and look.requests else 0.0
        limit = self._args.hang_timeout + self._args.hang_per_ktoken * look.prompts / 1000
        silence = f"{look.requests} requests have got no token for {self._silent:.0f} s"
        self.suspicion = silence if self._silent > SUSPECT_AFTER * limit else ""
        return Loss("hang", silence, now - self._silent) if self._silent > limit else None
