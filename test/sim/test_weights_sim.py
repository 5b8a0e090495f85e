"""No token comes from other weights than its response names, in `weights_world` and `rollout_world`."""

from __future__ import annotations

from functools import partial

import pytest

from kevlar_testing.sim import rollout_world, weights_world
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.core import connected_groups, placement, weights_identity
from sglang_kevlar.core.drain import Drainer
from sglang_kevlar.core.eligibility import Eligibility
from sglang_kevlar.core.journal import Entry, Journal
from sglang_kevlar.core.weights_identity import Match
from sglang_kevlar.router.workers import table
from sglang_kevlar.weights.peer_copy import WeightTransfers
from sglang_kevlar.weights.replaced_weights import ReplacedWeights
from sglang_kevlar.weights.rolling_state import RollingState
from sglang_kevlar.weights.update_log import UpdateLog

pytestmark = pytest.mark.gate

WORLDS = [pytest.param(weights_world.simulate, id="server"), pytest.param(rollout_world.simulate, id="router")]


@pytest.mark.parametrize("simulate", WORLDS)
def test_updates_rollouts_and_crashes_in_any_order_keep_responses_true(simulate) -> None:
    simulate_from_run_seed(simulate, 3)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("simulate", WORLDS)
def test_300_seeds(simulate) -> None:
    for seed in range(300):
        print(f"seed {seed}")
        simulate(seed)


def returns(value):
    return lambda *_, **__: value


async def is_same_tokenizer(*_) -> bool:
    return True


async def migrates_all(drainer: Drainer, group: int, as_lost: bool = False) -> int:
    async with drainer.lock:
        if (channel := drainer.groups.channels.get(group)) is not None:
            requests = drainer.dispatcher.requests_on(group, channel.epoch)
            drainer._migrate(channel, dict.fromkeys(requests), "drained", "operator")
    return 0


def leaves_out(mark: str):
    add_mark = Journal.add_mark
    return lambda journal, entry, kind, why: kind == mark or add_mark(journal, entry, kind, why)


def keeps_last_version(journal: Journal, entry: Entry, version: str, first_token: int) -> None:
    entry.versions = ((0, version),)


def without(rule):
    return {cause: tuple(each for each in rules if each is not rule) for cause, rules in placement.FILTERS.items()}


def server(*actions):
    """The trainer does only these ``actions``, so that few seeds are needed."""
    return partial(weights_world.simulate, actions=dict.fromkeys(actions, 1))


def router(*actions):
    return partial(rollout_world.simulate, actions=dict.fromkeys(actions, 1))


OVERWRITES = server(weights_world.update_from_disk, weights_world.overwrite_files)
TOKENIZERS = server(weights_world.update_from_disk, weights_world.overwrite_with_another_tokenizer)
FAILURES = server(weights_world.update_from_disk, weights_world.update_that_fails)
TRAINING = server(weights_world.training_step)
ROLLING = server(weights_world.rolling_update)
ROLLOUTS = router(rollout_world.rollout)
UPDATES = router(rollout_world.update_all)
CRASHES = router(rollout_world.do_nothing)

#: by name: the attribute that is replaced, its broken variant, the run, the error, and a seed that detects it
BUGS = {
    "files keep their label": (connected_groups, "is_replaced", returns(False), OVERWRITES, "names version", 1),
    "no copy from a peer": (WeightTransfers, "has_donor", returns(False), OVERWRITES, "does not copy", 7),
    "any tokenizer": (ReplacedWeights, "_has_same_tokenizer", is_same_tokenizer, TOKENIZERS, "another tokenizer", 2),
    "unconfirmed is done": (UpdateLog, "_leave_out_unconfirmed", returns(None), FAILURES, "names version", 0),
    "no doubt": (UpdateLog, "is_doubtful", returns(False), FAILURES, "names version", 2),
    "buckets after a rollback": (UpdateLog, "is_rolled_back", False, TRAINING, "are accepted", 1),
    "an abort's pause is lost": (UpdateLog, "note_abort_pause", returns(None), TRAINING, "names version|half an", 2),
    "versions are lost": (Journal, "note_version", keeps_last_version, TRAINING, "names version", 0),
    "one label while rolling": (RollingState, "version_of", returns(None), ROLLING, "names version", 0),
    "server ignores fingerprints": (weights_identity, "may_be_same", returns(True), OVERWRITES, "mixes weights", 1),
    "server starts nothing again": (Eligibility, "must_start_again", returns(False), OVERWRITES, "start again", 2),
    "router ignores labels": (weights_identity, "_differ", returns(False), ROLLOUTS, "mixes models", 0),
    "router ignores probes": (weights_identity, "GROSS_DIFFERENCE", 100, ROLLOUTS, "mixes models", 3),
    "a drain takes all streams": (Drainer, "migrate_away", migrates_all, ROLLOUTS, "no crash has struck", 0),
    "router starts nothing again": (Eligibility, "must_start_again", returns(False), ROLLOUTS, "start again", 0),
    "unknown is unmarked": (Journal, "add_mark", leaves_out("unknown_weights"), ROLLOUTS, "without a mark", 2),
    "equal is marked": (weights_identity, "_compare_probes", returns(Match.UNKNOWN), CRASHES, "are equal", 0),
    "nobody is outdated": (table, "differences", returns({}), UPDATES, "outdated", 0),
    "outdated is unmarked": (Journal, "add_mark", leaves_out("outdated_weights"), UPDATES, "without a mark", 1),
    "outdated gets its share": (placement, "FILTERS", without(placement.is_current), UPDATES, "are idle", 5),
}


@pytest.mark.parametrize(("owner", "name", "bug", "simulate", "noticed", "first"), BUGS.values(), ids=BUGS)
def test_a_broken_rule_is_detected(monkeypatch, owner, name, bug, simulate, noticed, first) -> None:
    monkeypatch.setattr(owner, name, bug)
    assert_bug_is_detected(simulate, noticed, first)
