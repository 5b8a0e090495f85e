"""Finds the external workers that a restart has left with other weights than the rest. Nothing here does I/O.

SGLang forgets a weight update when it exits, and starts again with the weights of its flags. Such a worker is
*outdated*: it has come back with weights that other workers have left at run time. A worker that was running when the
first of them left those weights is not outdated, because its operator has not updated it yet, or does not mean to.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from sglang_kevlar.router.workers.model_info import ModelInfo, process_of
from sglang_kevlar.router.workers.probe import ServerInfo

#: How many of a worker's earlier weights are remembered. The first always are, because a restart brings them back.
MAX_EARLIER_WEIGHTS = 64


class Weights(NamedTuple):
    path: str
    version: str

    def __str__(self) -> str:
        return f"{self.path} (weight version {self.version})"


class Sighting(NamedTuple):
    """What a probe shows of a worker's weights."""

    weights: Weights
    #: those of its flags; SGLang 0.5.10 reports the current ones instead
    at_launch: Weights
    #: see `process_of`
    process: str
    #: whether the next start has the same `process` if --random-seed is set
    may_repeat_process: bool = False

    @classmethod
    def of(cls, model: ModelInfo, info: ServerInfo) -> Sighting:
        at_launch = Weights(info["model_path"], str(info.get("weight_version") or "default"))
        weights = Weights(model.model_path, str(model.weight_version or at_launch.version))
        is_one_server = model.tokenizer_path in (None, info.get("tokenizer_path"))  # a name may lead to several
        return cls(weights, at_launch if is_one_server else weights, process_of(info), not info.get("startup_time"))


class WeightsHistory:
    """The weights of one worker, across its epochs."""

    def __init__(self) -> None:
        #: None before the first probe, and if `is_shared`
        self.current: Weights | None = None
        #: The weights that its process has left at run time, the oldest first. True if this router has seen that.
        self.left: dict[Weights, bool] = {}
        #: What it had before it restarted with `current`; None if that was the same, or it was updated since.
        self.lost: Weights | None = None
        #: Whether that restart has undone an update.
        self.has_reverted = False
        #: Whether it is meant to have `current`: it was updated to them, or ran when others began to leave them.
        self.is_intended = False
        #: Whether an operator has let it serve although it is outdated.
        self.is_readmitted = False
        #: Whether several servers answer at its URL in turn, so that it has no one set of weights.
        self.is_shared = False
        self._process = ""

    def observe(self, seen: Sighting, begins_epoch: bool) -> Weights | None:
        """Note the result of a probe. Returns the weights that the worker has left by an update, if it has.

        Behind a proxy, a restart or another server need not end the epoch. And an epoch may end without a restart.
        """
        self.is_shared &= not begins_epoch
        if self.is_shared:
            return None
        before, is_same_process = self.current, seen.process == self._process
        self._process = seen.process
        may_have_restarted = not is_same_process if seen.process else begins_epoch or seen.weights in self.left
        may_have_restarted |= seen.may_repeat_process and begins_epoch and seen.weights in self.left
        if before is None or (may_have_restarted and seen.weights == seen.at_launch):
            self._restart(seen)
        elif seen.weights != before:
            self._update(before, seen.weights)
            return before
        return None

    def mark_shared(self) -> None:
        """It lasts until the epoch ends."""
        self.is_shared = True
        self.current = None
        self.left = {}

    def _restart(self, seen: Sighting) -> None:
        if seen.weights != self.current:
            self.lost = self.current
            self.has_reverted = seen.weights in self.left
        self.current = seen.weights
        self.left = {} if seen.weights == seen.at_launch else {seen.at_launch: False}
        self.is_intended = self.is_readmitted = False

    def _update(self, before: Weights, weights: Weights) -> None:
        self.left[before] = True
        self.left.pop(weights, None)
        if len(self.left) > MAX_EARLIER_WEIGHTS:
            del self.left[[*self.left][1]]
        self.current = weights
        self.lost = None
        self.has_reverted = self.is_readmitted = False
        self.is_intended = True


def note_update(left: Weights, running: Collection[WeightsHistory], away: Iterable[WeightsHistory]) -> None:
    """One of the ``running`` workers has just left these weights. The workers that are ``away`` miss that."""
    is_first = sum(left in worker.left for worker in running) == 1
    for worker in running:
        if is_first and worker.current == left and not worker.has_reverted:
            worker.is_intended = True
    for worker in away:
        if worker.current == left:
            worker.is_intended = False


class Difference(NamedTuple):
    """A worker serves other weights than the rest since its restart."""

    #: what another worker has
    theirs: Weights
    is_outdated: bool


def differences(running: Mapping[int, WeightsHistory]) -> dict[int, Difference]:
    """The workers that differ since a restart, by group id. Hosts may store one model in different directories, so
    different paths alone are no difference."""
    by_weights: defaultdict[Weights, dict[int, WeightsHistory]] = defaultdict(dict)
    for group, worker in running.items():
        if worker.current is not None:
            by_weights[worker.current][group] = worker
    updated = [worker for worker in running.values() if worker.left]
    found = {}
    for weights, holders in by_weights.items():
        leavers = [worker for worker in updated if weights in worker.left]
        # A router that has seen no update cannot tell a restart from a canary, so the majority decides.
        are_left = any(worker.left[weights] for worker in leavers) or len(leavers) >= len(holders)
        ahead = leavers[-1].current if leavers else None
        is_mix_intended = any(worker.is_intended for worker in holders.values())
        for group, worker in holders.items():
            if worker.lost is not None and worker.lost in by_weights:
                is_behind = are_left or worker.has_reverted
                found[group] = Difference(worker.lost, is_outdated=is_behind and not is_mix_intended)
            elif ahead is not None and are_left and not is_mix_intended:
                found[group] = Difference(ahead, is_outdated=True)
    return found
