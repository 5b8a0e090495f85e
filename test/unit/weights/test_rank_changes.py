"""Which weights a rank says that it has after a reset."""

from __future__ import annotations

from typing import Any

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import ReleaseMemoryOccupationReqInput, UpdateWeightFromDiskReqInput  # noqa: E402

from sglang_kevlar.core.init_info import InitInfo  # noqa: E402
from sglang_kevlar.core.weights_name import UNNAMED  # noqa: E402
from sglang_kevlar.kv.messages import ShadowPlanReq  # noqa: E402
from sglang_kevlar.weights.rank.changes import RankChanges  # noqa: E402
from sglang_kevlar.weights.rank.loader import StartWeights  # noqa: E402

UPDATE = UpdateWeightFromDiskReqInput(model_path="/w")
FAILURE = "the update fails"


def plan(name: str) -> ShadowPlanReq:
    return ShadowPlanReq(content=name and f"{name} id version", target=None)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([plan("0"), plan("")], None),  # the update was sent, and never handled
        ([plan("0"), plan(""), UPDATE], UNNAMED),
        ([plan(""), UPDATE, plan("a")], "a"),
        ([UPDATE, plan("a"), plan("")], "a"),
        ([UPDATE, plan("a"), plan(""), UPDATE], UNNAMED),
        ([UPDATE, plan("a"), FAILURE], UNNAMED),
        ([UPDATE, FAILURE, plan("a")], UNNAMED),
        ([UPDATE, FAILURE, plan("0"), UPDATE, plan("b")], "b"),
    ],
)
def test_weights_have_the_name_that_follows_their_last_update_unless_that_has_failed(
    events: list[Any], expected: str | None
) -> None:
    changes = RankChanges()
    for event in events:
        if event is FAILURE:
            changes.on_update_failed()
        else:
            changes.observe([event])
    info = InitInfo()
    changes.report(info, [])
    assert (info.weights_name or None) == expected


@pytest.mark.parametrize("message", [UPDATE, ReleaseMemoryOccupationReqInput()])
def test_weights_that_may_have_changed_are_not_offered_to_starting_ranks_after_a_reset(message: Any) -> None:
    class Weights:
        reads = 0

        def memory(self) -> None:
            self.reads += 1

    loader, weights = StartWeights.__new__(StartWeights), Weights()
    vars(loader).update(_plan=None, _shared=None, _near=False, _far=False, _loaded=weights, changes=RankChanges())
    loader.offer(group=0, epoch=1)
    loader.changes.observe([message])
    loader.offer(group=0, epoch=2)
    assert weights.reads == 1
