"""Which processes a hang report names, and what its text holds."""

from __future__ import annotations

from typing import Any

import pytest

from sglang_kevlar.core.hang_report import MAX_REPORT_CHARS, Collective, Frame, Snapshot, Stacks, write_report

LOOP = Frame("scheduler.py", 1, "event_loop")
ALL_REDUCE = Frame("torch/distributed/distributed_c10d.py", 2, "all_reduce")
BROADCAST = Frame("torch/distributed/distributed_c10d.py", 3, "broadcast")
KERNEL = Frame("attention.py", 4, "forward")
#: on a GPU, a rank waits for the others wherever it reads a tensor
READS_TENSOR = Frame("sampler.py", 5, "sample")
SYNCHRONIZE = Frame("torch/cuda/streams.py", 6, "synchronize")


def rank(number: int, frame: Frame | None, *collectives: Collective, **fields: Any) -> Snapshot:
    stacks = Stacks((frame, LOOP), (("sender", KERNEL),), collectives) if frame else Stacks()
    return Snapshot(name=f"rank{number}", pid=100 + number, stacks=stacks, has_answered=bool(frame), **fields)


@pytest.mark.parametrize(
    ("frames", "summary"),
    [
        ([KERNEL], f"rank0 is at {KERNEL}"),
        ([ALL_REDUCE, KERNEL], f"rank1 is at {KERNEL}"),
        ([BROADCAST, ALL_REDUCE, KERNEL, ALL_REDUCE], f"rank2 is at {KERNEL}"),
        ([KERNEL, KERNEL, ALL_REDUCE, KERNEL], f"rank0, rank1, rank3 are at {KERNEL}"),
        ([READS_TENSOR, READS_TENSOR, KERNEL, READS_TENSOR], f"rank2 is at {KERNEL}"),
        ([SYNCHRONIZE, SYNCHRONIZE, ALL_REDUCE, SYNCHRONIZE], f"rank2 is at {ALL_REDUCE}"),
        ([ALL_REDUCE, SYNCHRONIZE], f"rank1 is at {SYNCHRONIZE}"),
        ([ALL_REDUCE, BROADCAST, ALL_REDUCE, ALL_REDUCE], f"rank1 is at {BROADCAST}"),
        ([ALL_REDUCE, None], "rank1 is in native code that holds the GIL, or without CPU time"),
        ([None, None, KERNEL, None], f"rank2 is at {KERNEL}"),
        ([KERNEL, KERNEL], f"no rank stands out: rank0, rank1 are at {KERNEL}"),
        ([ALL_REDUCE, BROADCAST], f"no rank stands out: rank0 is at {ALL_REDUCE}; rank1 is at {BROADCAST}"),
    ],
)
def test_the_summary_names_the_ranks_for_which_the_others_wait(frames: list[Frame | None], summary: str) -> None:
    detokenizer = Snapshot(name="detokenizer", pid=1, makes_progress=True)
    assert write_report(1, [*map(rank, range(len(frames)), frames), detokenizer]).summary == summary


def test_a_stopped_rank_is_named_whatever_the_others_do() -> None:
    report = write_report(1, [rank(0, KERNEL), rank(1, None, state="T", host="b")], missing=["node 2"])
    assert report.summary == "rank1 on b is stopped by a signal; node 2 has not answered"


def test_ranks_that_make_progress_are_not_blamed_for_a_hung_detokenizer() -> None:
    ranks = [rank(number, frame, makes_progress=True) for number, frame in enumerate([KERNEL, BROADCAST, BROADCAST])]
    detokenizer = Snapshot(name="detokenizer", pid=1, stacks=Stacks((LOOP,)))
    assert write_report(1, [*ranks, detokenizer]).summary == f"detokenizer is at {LOOP}"
    assert write_report(1, ranks).summary == "all processes make progress again"


def test_the_text_has_each_stack_once_and_the_last_collectives() -> None:
    begun, done = Collective("1 (tp)", 8, "gloo:all_reduce [[4]]", False), Collective("1 (tp)", 7, "gloo:barrier", True)
    ranks = [
        rank(0, ALL_REDUCE, begun),
        rank(1, KERNEL, done, phase="in FORWARD for 3.0 s"),
        rank(2, ALL_REDUCE, begun),
    ]
    assert write_report(1, ranks).text.splitlines() == [
        "rank1 is at attention.py:4 in forward",
        "  rank1 (pid 101), in FORWARD for 3.0 s:",
        "      attention.py:4 in forward",
        "      scheduler.py:1 in event_loop",
        "      Thread sender: attention.py:4 in forward",
        "  rank0 (pid 100), rank2 (pid 102), in a call to other ranks:",
        "      torch/distributed/distributed_c10d.py:2 in all_reduce",
        "      (1 outer frames as in the first stack)",
        "  Last collective in process group 1 (tp):",
        "      rank0, rank2: #8 gloo:all_reduce [[4]], not finished",
        "      rank1: #7 gloo:barrier, finished",
    ]


def test_the_report_of_a_thousand_different_ranks_is_bounded_and_begins_with_the_odd_one() -> None:
    ranks = [
        rank(number, Frame(ALL_REDUCE.file, number, "recv"), Collective("0", number, "recv", False))
        for number in range(1000)
    ]
    report = write_report(1, [*ranks, rank(1000, KERNEL)])
    assert len(report.text) <= MAX_REPORT_CHARS and report.text.splitlines()[1].startswith("  rank1000 ")
