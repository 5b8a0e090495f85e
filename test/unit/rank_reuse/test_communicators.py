"""The placeholder process groups with which a rank loads its weights, compared with SGLang's own."""

from __future__ import annotations

import ast
import inspect
import textwrap

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

import torch.distributed as dist  # noqa: E402
from sglang.srt.distributed import parallel_state  # noqa: E402
from sglang.srt.distributed.parallel_state import GroupCoordinator  # noqa: E402

from sglang_kevlar.rank_reuse import communicators  # noqa: E402

#: attributes that only collective operations read, or that only other vendors' devices have
FOR_OPERATIONS = {
    *("active_ranks", "active_ranks_cpu", "hpu_communicator", "npu_communicator", "xpu_communicator"),
    *("is_symmetric_memory_enabled", "use_symmetric_memory", "is_allocation_symmetric"),
    *("debug_check_symmetric_mempool", "use_pynccl", "use_mscclpp", "use_custom_allreduce"),
    *("use_torch_symm_mem_all_reduce", "use_hpu_communicator", "use_npu_communicator", "use_xpu_communicator"),
    *("use_message_queue_broadcaster", "use_quick_allreduce"),
}


def attributes_of_upstream() -> set[str]:
    """The attributes that SGLang's class sets on each instance."""
    program = ast.parse(textwrap.dedent(inspect.getsource(GroupCoordinator.__init__)))
    return {
        node.attr
        for node in ast.walk(program)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"
    }


def test_a_placeholder_group_has_the_attributes_that_model_loading_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LOCAL_SIZE", raising=False)
    with communicators.unbound(1, 2):
        try:
            stand_in = parallel_state.GroupCoordinator([[0, 1]], 1, group_name="tp")
        finally:
            dist.destroy_process_group()
    assert (stand_in.local_size, stand_in.local_rank, stand_in.world_size) == (0, 1, 2)
    assert attributes_of_upstream() - vars(stand_in).keys() <= FOR_OPERATIONS
