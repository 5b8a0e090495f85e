"""Which KV a new rank may take over from the store."""

from __future__ import annotations

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)
from sglang_kevlar.kv.messages import ShadowPlanReq
from sglang_kevlar.kv.replication.inheritance import PROOF_PASSES, Inheritance

FILES = "the id of the files"


def plan(**changes) -> ShadowPlanReq:
    return ShadowPlanReq(**{"content": "weights", "last_flush": "first", **changes})


@pytest.fixture
def rank(tmp_path):
    def start(*plans, files=FILES, is_wanted=True) -> Inheritance:
        started = Inheritance(str(tmp_path / "label"), files, is_wanted)
        for each in plans:
            started.follow(each)
        return started

    return start


def test_kv_passes_on_also_through_a_rank_that_never_got_a_plan(rank):
    assert not rank().accepts(plan())
    rank(plan())
    assert rank().accepts(plan()) and rank().accepts(plan())
    assert not rank(plan()).accepts(plan()), "only the first plan decides"


@pytest.mark.parametrize("changed", [{"content": "other"}, {"content": ""}, {"last_flush": "next"}, {"flushing": True}])
def test_other_weights_and_a_missed_flush_end_the_kv(rank, changed):
    rank(plan())
    assert not rank().accepts(plan(**changed))


@pytest.mark.parametrize("last", [plan(flushing=True), plan(content=""), plan(last_flush="")])
def test_a_rank_that_ends_in_a_flush_or_an_update_or_without_a_known_flush_leaves_nothing(rank, last):
    rank(plan(), last)
    assert not rank().accepts(plan()) and not rank().accepts(last)


def test_other_files_and_an_operators_restart_end_the_kv(rank):
    rank(plan())
    assert not rank(files="another id").accepts(plan())
    assert not rank(is_wanted=False).accepts(plan()) and not rank().accepts(plan())


def test_kv_that_may_have_crashed_its_heir_is_not_inherited_again(rank):
    rank(plan()).before_promotion()
    heir = rank(plan())
    for _ in range(2):
        heir.before_promotion()
        for _ in range(heir.unproven_passes):
            heir.follow(plan())
            assert not rank(is_wanted=True).accepts(plan())
            heir.on_unproven_pass()
        assert rank().accepts(plan())
    heir = rank(plan())
    heir.before_promotion()
    assert heir.unproven_passes == PROOF_PASSES


def test_an_unwritable_label_costs_only_the_kv(tmp_path):
    Inheritance(str(tmp_path / "gone/label"), FILES, True).follow(plan())
    assert not Inheritance(str(tmp_path / "gone/label"), FILES, True).accepts(plan())
