"""Plans a rolling weight update: one worker group is updated at a time, while the others serve.

During the update the groups serve two sets of weights, and a request uses one set from its first token to its last. New
requests start on the old weights before the switch, and only on the new weights after it. Requests that started on the
old weights finish on groups that still have them.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass
from pathlib import PurePath
from typing import TypeAlias

from sglang_kevlar.core.weights_name import WeightsName


def version_of(model_path: str, used: Container[str]) -> str:
    """A version for weights that the operator did not name: the path's last component, numbered if that is taken."""
    name = PurePath(model_path).name or "weights"
    return next(each for n in itertools.count(1) if (each := name if n == 1 else f"{name}-{n}") not in used)


@dataclass(frozen=True)
class Take:
    """Migrate this group's requests away, and load the new weights."""

    group: int
    #: whether no other group has the old weights, so that requests that need them must finish on this group
    last: bool


@dataclass(frozen=True)
class Switch:
    """From now on, new requests start on the new weights."""


@dataclass(frozen=True)
class Wait:
    """Wait for a group to start, or for the last requests that need the old weights."""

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
    """The state of the update, for the other frontends of a launch."""

    old: WeightsName
    new: WeightsName
    #: the operator's version names for both sets of weights
    versions: dict[WeightsName, str]
    switched: bool
    #: for each group that may have requests: its epoch, its weights, and whether it is draining
    groups: Mapping[int, tuple[int, WeightsName, bool]]


@dataclass(frozen=True)
class InUse:
    """The weights and groups that other frontends still use."""

    #: number of requests in flight on the old weights
    old_requests: int = 0
    #: the groups that run requests; None if unknown
    groups: Collection[int] | None = ()

    def runs_on(self, group: int) -> bool:
        return self.groups is None or group in self.groups

    @classmethod
    def by_all(cls, reports: Iterable[InUse]) -> InUse:
        all_reports = list(reports)
        known = [report.groups for report in all_reports if report.groups is not None]
        groups = {group for groups in known for group in groups}
        return cls(
            sum(report.old_requests for report in all_reports), groups if len(known) == len(all_reports) else None
        )


@dataclass
class RollingUpdate:
    """The state machine of one update. `weights.update_log` names the weights."""

    old: WeightsName
    new: WeightsName
    #: whether a restarting group can be given the old weights
    old_replayable: bool
    #: whether a group has loaded the new weights, which proves that they are loadable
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
            # Switch when half of the groups have the new weights, so that neither half is overloaded for long. If no
            # group with the old weights is left, switch at once, so that new requests need not wait for a restart.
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
        """The weights for a starting group: the old ones while they are needed and no group serves them."""
        needed = not self.switched or old_requests > 0
        served = self.old in serving.values()
        return self.old if self.old_replayable and (not self.proven or (needed and not served)) else self.new
