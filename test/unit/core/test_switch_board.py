"""When a frontend turns a feature off everywhere, and when it orders safe mode."""

from __future__ import annotations

import pytest

from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.blame import PoisonDetector
from sglang_kevlar.core.evidence import BlameVerdict, Diagnosis, FailureFacts, Incident
from sglang_kevlar.core.feature_switches import (
    PENDING,
    RECHECK_AFTER_S,
    SAFE_MODE_CRASHES,
    UNRELATED_AFTER_S,
    Switch,
    SwitchBoard,
)
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.runtime.switch_files import SwitchFiles

CRASH = Diagnosis(BlameVerdict.FEATURE, "kv-promotion")


def lose(
    board: SwitchBoard,
    group: int,
    diagnosis: Diagnosis | None,
    served_s: float = 1.0,
    verdict: BlameVerdict = BlameVerdict.OPEN,
) -> None:
    incident = Incident(group, 1, diagnosis.verdict if diagnosis else verdict, FailureFacts(diagnosis=diagnosis))
    board.on_lost(incident, "rank0 exited", served_s)


@pytest.fixture
def board() -> SwitchBoard:
    detector = PoisonDetector(KevlarArgs(), Journal(KevlarArgs(), "f"))
    board = SwitchBoard(lambda crashes: detector.is_unexplained(crashes, ()))
    for group in range(3):
        board.on_ready(group, {}, had_crashed=False)
    return board


def test_a_second_group_confirms_a_crash_for_all_groups_and_for_later_ones(board):
    for _ in range(2):
        lose(board, 0, CRASH)
    assert board.take_orders(2) == {}
    lose(board, 1, CRASH)
    board.on_ready(3, {}, had_crashed=False)
    assert [board.take_orders(group)["kv-promotion"].cause for group in (2, 3)] == ["other groups"] * 2


def test_a_feature_that_is_enabled_while_its_groups_are_down_is_not_confirmed_again(board):
    for group in (0, 1):
        lose(board, group, CRASH)
    assert board.enable("kv-promotion") == [0, 1, 2]
    for group in (0, 1):
        board.on_ready(group, {"kv-promotion": Switch("off", "crash")}, had_crashed=True)
    assert [board.take_orders(group) for group in range(3)] == [{"kv-promotion": PENDING}] * 3


@pytest.mark.parametrize(
    ("diagnosis", "served_s", "verdict", "by_itself", "expected"),
    [
        (None, 1.0, BlameVerdict.OPEN, True, True),
        (None, 1.0, BlameVerdict.OPEN, False, False),
        (None, 1.0, BlameVerdict.REQUEST, True, False),
        (None, UNRELATED_AFTER_S + 1, BlameVerdict.OPEN, True, False),
        (Diagnosis(BlameVerdict.DEVICE), 1.0, BlameVerdict.OPEN, True, False),
        (CRASH, 1.0, BlameVerdict.OPEN, True, False),
    ],
)
def test_only_repeated_unexplained_crashes_lead_to_safe_mode(board, diagnosis, served_s, verdict, by_itself, expected):
    for _ in range(10 * SAFE_MODE_CRASHES):
        lose(board, 0, diagnosis, served_s, verdict)
        board.on_ready(0, {}, had_crashed=by_itself)
    assert board.needs_safe_mode(0) == expected


def test_a_check_that_its_rank_does_not_survive_is_blamed_for_that_epoch_only(tmp_path):
    files = SwitchFiles(Paths(str(tmp_path)), 0)
    files.write("kv-audit", Switch("checking", epoch=3))
    files.blame_unfinished_check(4, "out of memory")
    assert not files.read()["kv-audit"].is_off
    files.blame_unfinished_check(3, "SIGSEGV")
    assert [files.diagnose(epoch) for epoch in (3, 4)] == [Diagnosis(BlameVerdict.FEATURE, "kv-audit"), None]


def test_a_feature_that_crashes_have_switched_off_is_checked_again_ever_more_seldom(board):
    board.disable("kv-audit", Switch("off", "operator"))
    for hours in (1, 2):
        for group in (0, 1):
            lose(board, group, CRASH)
        for now in (0.0, hours * RECHECK_AFTER_S - 1, hours * RECHECK_AFTER_S):
            assert {each["kv-promotion"].state for each in board.switches.values()} == {"off"}
            board.recheck_due(now)
        assert {board.take_orders(group)["kv-promotion"].state for group in range(3)} == {"pending"}
        board.recheck_due(now)
    board.on_ready(3, {}, had_crashed=False)
    assert [*board.take_orders(3)] == ["kv-audit"] and board.switches[0]["kv-audit"].state == "off"


def test_a_feature_that_an_operator_disables_after_its_crash_is_not_checked_again(board):
    lose(board, 0, CRASH)
    board.disable("kv-promotion", Switch("off", "operator"))
    for now in (0.0, RECHECK_AFTER_S):
        board.recheck_due(now)
    assert board.switches[0]["kv-promotion"] == Switch("off", "operator")
