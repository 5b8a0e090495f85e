"""How a KV pool on a GPU leaves capacity for a warm standby, and when the standby may adopt it."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from sglang.srt.arg_groups.overrides import declare_resolution
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan, Paths
from sglang_kevlar.features.supervisor import plugins
from sglang_kevlar.kv.persistent import startup
from sglang_kevlar.kv.persistent.standby_memory import StandbyMemory
from sglang_kevlar.runtime.supervisor.plugins import SupervisorContext
from sglang_kevlar.weights.rank import gpu_manifest
from sglang_kevlar.worker.interfaces import StandbyUnavailableError

GIB = 1 << 30


class FakeStartMode:
    ahead = afresh = False


@pytest.fixture(autouse=True)
def gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GPU with 100 GiB, of which 11 are free."""
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda: (11 * GIB, 100 * GIB))


@pytest.mark.parametrize(
    ("before", "measured", "size"),
    [
        (0, 50, 36),  # 12 GiB that SGLang leaves free, and 2 of a context and communicators
        (0, 27, 27),  # or more than half would be lost
        (36, 3, 36),
    ],
)
def test_first_pool_leaves_memory_for_a_standby_and_later_pools_keep_its_size(
    before: int, measured: int, size: int
) -> None:
    room = StandbyMemory(0.88, ahead=False)
    assert round(room.size(before * GIB, measured * GIB, 98.0) / GIB) == size


def test_a_standby_is_refused_memory_that_the_serving_rank_may_need() -> None:
    with pytest.raises(StandbyUnavailableError, match=r"it may take 12.0 GiB of its GPU, of which 11.0 are free"):
        StandbyMemory(0.88, ahead=True).size(36 * GIB, 0, 98.0)
    assert StandbyMemory(0.9, ahead=True).size(36 * GIB, 0, 98.0) == 36 * GIB


def test_a_standby_is_promotable_only_if_all_ranks_hold_the_same_complete_weights(tmp_path: Path) -> None:
    plan = LaunchPlan(
        version=0, upstream="", launch_id="", kevlar=KevlarArgs(keep_kv="on"), tp_size=2, pp_size=1, gpu_ids=[[0, 1]],
        on_device=True, makes_next=True, host="", port=0, server_args_file="",
    )  # fmt: skip
    paths = Paths(str(tmp_path))
    first, second = (paths.shared_weights(0, rank) for rank in plan.ranks)
    Path(paths.pools).mkdir()
    for rank in plan.ranks:
        Path(paths.pool(0, rank)).write_bytes(b"signature" * 2)
        Path(paths.shared_weights(0, rank)).touch()

    def why(lasting: bool = False) -> str:
        context = SupervisorContext(paths, plan, 0)
        return "".join(plugin(context).why_state_is_unusable(lasting) for plugin in plugins(plan))

    gpu_manifest.write(first, "0", b"weights")
    assert why() == why(lasting=True) == "its weights are not persistent"
    gpu_manifest.write(second, "0", b"weights")
    assert why() == ""
    gpu_manifest.hide(second)  # a weight update has reached only this rank
    assert why() == "its weights are being updated" and why(lasting=True) == ""
    gpu_manifest.write(second, "1", b"weights")
    assert why() == "its weights are being updated"
    gpu_manifest.write(first, "1", b"weights")
    assert why() == ""


def test_standby_memory_uses_the_mem_fraction_that_sglang_resolved(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Without ``--mem-fraction-static`` the unresolved arguments have no fraction."""
    plan = LaunchPlan(
        version=0, upstream="", launch_id="", kevlar=KevlarArgs(keep_kv="on"), tp_size=1, pp_size=1, gpu_ids=[[0]],
        on_device=True, makes_next=True, host="", port=0, server_args_file="",
    )  # fmt: skip
    args = ServerArgs(model_path="dummy")
    declare_resolution(args, "test", mem_fraction_static=0.75)
    monkeypatch.setattr(startup, "why_not", lambda *_: None)
    shares = []
    monkeypatch.setattr(
        startup, "StandbyMemory", lambda share, ahead: shares.append(share) or StandbyMemory(share, ahead)
    )
    with startup.PoolStart(plan, Paths(str(tmp_path)), 0, 0, FakeStartMode()).in_persistent_memory(args):
        pass
    assert shares == [0.75]
