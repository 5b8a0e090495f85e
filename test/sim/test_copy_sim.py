"""Copying KV from the pool of a running group (`copy_world`).

Replay one run with ``python test/sim/campaign.py --world copy --seed N``.
"""

from __future__ import annotations

import sys

import pytest

from kevlar_testing.sim.copy_world import simulate, simulate_request_copies
from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from sglang_kevlar.kv.persistent import reader
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable

pytestmark = pytest.mark.gate

SEEDS = 10


@pytest.fixture(autouse=True)
def a_page_at_a_time(monkeypatch):
    """Copy one page at a time, so that the source rank may write between any two pages."""
    monkeypatch.setattr(reader, "_STEP_BYTES", 1)


def test_kv_copied_from_a_running_rank_is_correct():
    worlds = [simulate(seed) for seed in range(SEEDS)]
    assert sum(world.copied for world in worlds) > 20 * SEEDS
    assert sum(world.hashed for world in worlds) > 20 * SEEDS
    assert sum(world.faults.counts["written meanwhile"] for world in worlds) > SEEDS


def test_kv_copied_from_the_pages_of_a_request_is_correct():
    worlds = [simulate_request_copies(seed) for seed in range(SEEDS)]
    assert sum(world.copied for world in worlds) > 10 * SEEDS
    assert sum(world.faults.counts["written meanwhile"] for world in worlds) > SEEDS


def test_invariants_hold_for_the_seeds_of_this_run():
    simulate_from_run_seed(simulate, 5)
    simulate_from_run_seed(simulate_request_copies, 5)


# Mutation tests: each omits one check, and the invariants must catch it.


def test_skipping_the_hash_recheck_is_noticed(monkeypatch):
    proof, known = PageHashTable.proof, []

    def told_twice(table, pages):
        if not known:
            known.append(proof(table, pages))
            return known[0]
        return known.pop()

    monkeypatch.setattr(PageHashTable, "proof", told_twice)
    assert_bug_is_detected(simulate, "is not the KV")


def test_a_reused_page_with_the_same_hash_is_noticed(monkeypatch):
    monkeypatch.setattr(PageHashTable, "proof", lambda table, pages: table._hashes[pages])
    assert_bug_is_detected(simulate, "is not the KV", first=91)


def test_unverified_hashes_are_noticed(monkeypatch):
    """The hashes are read from the pages of a request, which may belong to another request by now."""
    held = PageHashTable.written

    def as_wanted(table, pages):
        caller = sys._getframe(1)
        before, tokens = held(table, pages)
        return before, caller.f_locals["tokens"] if caller.f_code.co_name == "hashes_along" else tokens

    monkeypatch.setattr(PageHashTable, "written", as_wanted)
    assert_bug_is_detected(simulate, "not the hashes", first=0)


def test_checking_the_pages_of_a_request_only_once_is_noticed(monkeypatch):
    proof, known = PageHashTable.proof, {}

    def told_twice(table, pages):
        caller = sys._getframe(1)
        if caller.f_code.co_name != "copy":
            return proof(table, pages)
        if known.get("caller") is not caller or known["pages"] is not pages:
            known.update(caller=caller, pages=pages, proof=proof(table, pages))
        return known["proof"]

    monkeypatch.setattr(PageHashTable, "proof", told_twice)
    assert_bug_is_detected(simulate_request_copies, "is not the KV")


def test_trusting_the_request_table_is_noticed(monkeypatch):
    monkeypatch.setattr(PageHashTable, "hashes_along", lambda table, before, pages, tokens: table._hashes[pages])
    assert_bug_is_detected(simulate_request_copies, "is not the KV", first=9)
