"""A weight update that goes from group to group, while the other groups serve.

During the update the groups serve two sets of weights. A request keeps one set from its first token to its last. Before
the switch requests begin with the old weights, after it with the new ones, and never with the old ones again. Requests
that began with the old weights end on groups that have them.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass
from pathlib import PurePath
from typing import TypeAlias

from sglang_kevlar.core.weights_name import WeightsName


def version_of(model_path: str, used: Container[str]) -> str:
    """A version for weights that the operator did not name: the last part of the path, with a number if it is used."""
    name = PurePath(model_path).name or "weights"
    return next(each for n in itertools.count(1) if (each := name if n == 1 else f"{name}-{n}") not in used)


@dataclass(frozen=True)
class Take:
    """Move the requests of this group away and give it the new weights."""

    group: int
    #: whether no other group has the old weights, so that requests that need them can only end there
    last: bool


@dataclass(frozen=True)
class Switch:
    """From now on requests begin with the new weights."""


@dataclass(frozen=True)
class Wait:
    """Wait for a group that starts, or for the last requests that need the old weights."""

    why: str


@dataclass(frozen=True)
class Done:
    pass


@dataclass(frozen=True)
class Refuse:
    """No group can get the old weights any more, so refuse the requests that need them."""


Step: TypeAlias = Take | Switch | Wait | Refuse | Done


@dataclass(frozen=True)
class Progress:
    """How far the update is, for the other frontends of a launch."""

    old: WeightsName
    new: WeightsName
    #: the operator's names of both
    versions: dict[WeightsName, str]
    switched: bool
    #: epoch, weights and whether it is being emptied, for each group that may have requests
    groups: Mapping[int, tuple[int, WeightsName, bool]]


@dataclass(frozen=True)
class InUse:
    """What other frontends need."""

    #: how many requests with the old weights are under way
    old_requests: int = 0
    #: the groups that run requests; None if nobody knows
    groups: Collection[int] | None = ()

    def runs_on(self, group: int) -> bool:
        return self.groups is None or group in self.groups

    @classmethod
    def by_all(cls, answers: Iterable[InUse]) -> InUse:
        several = list(answers)
        known = [answer.groups for answer in several if answer.groups is not None]
        groups = {group for groups in known for group in groups}
        return cls(sum(answer.old_requests for answer in several), groups if len(known) == len(several) else None)


@dataclass
class RollingUpdate:
    """The course of one update. `weights.update_log` gives the weights their names."""

    old: WeightsName
    new: WeightsName
    #: whether a group that starts can be given the old weights
    old_replayable: bool
    #: whether a group has taken the new weights, which shows that they can be loaded
    proven: bool = False
    switched: bool = False

    def __post_init__(self) -> None:
        assert self.old != self.new

    def next(self, serving: Mapping[int, WeightsName], old_requests: int) -> Step:
        """The next step, when no group is being updated.

        ``serving``: name of the weights of each group that could take requests, the best group to update first.
        ``old_requests``: how many requests in flight began with the old weights.
        """
        old = [group for group, weights in serving.items() if weights == self.old]
        new = [group for group, weights in serving.items() if weights == self.new]
        assert len(old) + len(new) == len(serving), f"a third kind of weights: {dict(serving)}"
        self.proven |= bool(new)
        if not self.switched:
            # Switch when half of the groups have the new weights. Then neither half has more
            # than its share of the load for long. If no group is left on which requests
            # could begin, switch at once, so that they need not wait for one to start.
            if new and len(new) >= len(old):
                return Switch()
            if len(old) > 1:
                return Take(old[0], last=False)
            if old or self.old_replayable:
                return Wait("no other worker group serves")
            return Switch() if self.proven else Wait("no worker group serves")
        if old:
            return Take(old[0], last=len(old) == 1)
        if old_requests and self.old_replayable:
            return Wait(f"{old_requests} requests that began with the old weights wait for a worker group")
        return Refuse() if old_requests else Done()

    def starts_with(self, serving: Mapping[int, WeightsName], old_requests: int) -> WeightsName:
        """Name of the weights for a group that starts: the old ones while they are needed and no group serves them."""
        needed = not self.switched or old_requests > 0
        served = self.old in serving.values()
        return self.old if self.old_replayable and (not self.proven or (needed and not served)) else self.new
