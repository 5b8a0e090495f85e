"""Which workers count as outdated after updates and restarts."""

from __future__ import annotations

import itertools

import pytest

from sglang_kevlar.router.workers import weights
from sglang_kevlar.router.workers.model_info import ModelInfo
from sglang_kevlar.router.workers.weights import Sighting, Weights, WeightsHistory

OLD, NEW, NEWER = Weights("/old", "default"), Weights("/new", "v2"), Weights("/newer", "v3")


class Workers:
    """``release``: "1.0"; "0.5.10", which reports its current weights as those of its flags; or "anonymous", which
    reports nothing that tells its processes apart."""

    def __init__(self, release: str) -> None:
        self._release = release
        self._pids = itertools.count()
        self._seen: dict[int, Sighting] = {}
        self.histories: dict[int, WeightsHistory] = {}
        self.away: set[int] = set()

    def start(self, *groups: int, flags: Weights = OLD, updated_to: Weights | None = None, in_epoch: bool = False):
        for group in groups:
            process = "" if self._release == "anonymous" else str(next(self._pids))
            self._seen[group] = Sighting(flags, flags, process)
            self._show(group, updated_to or flags, begins_epoch=not in_epoch)

    def update(self, *groups: int, to: Weights = NEW) -> None:
        for group in groups:
            self._show(group, to, begins_epoch=group in self.away)

    def reconnect(self, group: int) -> None:
        self._show(group, self._seen[group].weights, begins_epoch=True)

    def _show(self, group: int, current: Weights, begins_epoch: bool) -> None:
        seen = self._seen[group] = self._seen[group]._replace(weights=current)
        if self._release == "0.5.10":
            seen = seen._replace(at_launch=current)
        self.away.discard(group)
        if (left := self.histories.setdefault(group, WeightsHistory()).observe(seen, begins_epoch)) is not None:
            weights.note_update(left, self._running.values(), [self.histories[each] for each in self.away])

    @property
    def _running(self) -> dict[int, WeightsHistory]:
        return {group: history for group, history in self.histories.items() if group not in self.away}

    @property
    def differing(self) -> dict[int, bool]:
        """Whether each of the differing workers is outdated."""
        return {group: each.is_outdated for group, each in weights.differences(self._running).items()}


@pytest.fixture(params=["1.0", "0.5.10", "anonymous"])
def workers(request: pytest.FixtureRequest) -> Workers:
    three = Workers(request.param)
    three.start(0, 1, 2)
    return three


with_process_ids = pytest.mark.parametrize("workers", ["1.0", "0.5.10"], indirect=True)


def test_rolling_update_makes_no_worker_outdated(workers: Workers) -> None:
    for to, group in itertools.product((NEW, NEWER), range(3)):
        workers.update(group, to=to)
        assert not workers.differing


@with_process_ids
def test_rollback_by_updates_makes_no_worker_outdated(workers: Workers) -> None:
    workers.update(0, 1, 2)
    for group in range(3):
        workers.update(group, to=OLD)
        assert not workers.differing


@pytest.mark.parametrize("in_epoch", [False, True])
def test_restart_undoes_an_update_until_the_worker_is_updated_again(workers: Workers, in_epoch: bool) -> None:
    workers.update(0, 1, 2)
    workers.start(1, in_epoch=in_epoch)
    assert workers.differing == {1: True}
    workers.update(0, 2, to=NEWER)
    assert workers.differing == {1: True}
    workers.update(1, to=NEWER)
    assert not workers.differing


def test_restart_undoes_an_update_of_a_worker_with_a_fixed_seed_and_no_startup_time() -> None:
    histories = {0: WeightsHistory(), 1: WeightsHistory()}

    def show(group: int, current: Weights, begins_epoch: bool) -> None:
        info = {"model_path": current.path, "weight_version": current.version, "random_seed": 42}
        histories[group].observe(Sighting.of(ModelInfo(current.path), info), begins_epoch)

    for current, group in itertools.product((OLD, NEW), histories):
        show(group, current, begins_epoch=current == OLD)
    show(1, OLD, begins_epoch=True)
    assert weights.differences(histories) == {1: weights.Difference(NEW, is_outdated=True)}


def test_new_pod_with_the_weights_of_the_flags_is_outdated(workers: Workers) -> None:
    workers.update(0, 1, 2)
    workers.start(3)
    assert workers.differing == {3: True}


def test_worker_that_was_unreachable_during_an_update_is_outdated(workers: Workers) -> None:
    workers.update(0, 1, 2)
    workers.away.add(2)
    workers.update(0, 1, to=NEWER)
    workers.reconnect(2)
    assert workers.differing == {2: True}


@with_process_ids
def test_update_during_which_the_router_loses_the_worker_is_an_update(workers: Workers) -> None:
    workers.away.add(0)
    workers.update(0)
    workers.reconnect(1)
    assert not workers.differing


def test_worker_that_restarts_during_a_rollout_is_outdated_once_the_rollout_ends(workers: Workers) -> None:
    workers.update(0, 1)
    workers.start(0)
    assert workers.differing == {0: False}
    workers.update(2)
    assert workers.differing == {0: True}


def test_restart_beside_a_canary_is_no_difference(workers: Workers) -> None:
    workers.update(0)
    workers.start(1)
    assert not workers.differing


def test_rollout_by_restarts_is_reported_until_it_ends_and_nobody_is_outdated(workers: Workers) -> None:
    workers.start(0, 1, flags=NEW)
    assert workers.differing == {0: False, 1: False}
    workers.start(2, flags=NEW)
    assert not workers.differing


def test_restart_with_the_new_weights_or_of_all_workers_is_no_difference(workers: Workers) -> None:
    workers.update(0, 1, 2)
    workers.start(0, flags=NEW)
    assert not workers.differing
    workers.start(0, 1, 2)
    assert not workers.differing


def test_directories_that_differ_between_hosts_hide_no_restart() -> None:
    workers, elsewhere = Workers("1.0"), Weights("/other/host", "default")
    workers.start(0)
    workers.start(1, flags=elsewhere)
    assert not workers.differing
    workers.update(0, 1)
    workers.start(1, flags=elsewhere)
    assert workers.differing == {1: True}


@pytest.mark.parametrize(("updated", "differing"), [(1, {}), (2, {2: True, 3: True}), (3, {3: True})])
def test_router_that_starts_after_the_update_follows_the_majority(updated: int, differing: dict[int, bool]) -> None:
    workers = Workers("1.0")
    workers.start(*range(updated, 4))
    workers.start(*range(updated), updated_to=NEW)
    assert workers.differing == differing


def test_first_weights_are_remembered_after_thousands_of_updates(workers: Workers) -> None:
    for step in range(10 * weights.MAX_EARLIER_WEIGHTS):
        workers.update(0, 1, 2, to=Weights("/old", str(step)))
    workers.start(3)
    assert workers.differing == {3: True} and len(workers.histories[0].left) == weights.MAX_EARLIER_WEIGHTS
