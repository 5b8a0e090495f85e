"""Presents each worker group to SGLang's publishers as a data-parallel replica, so that it gets its own ports.

Replicas publish KV cache events, their load and forward pass metrics on consecutive ports. SGLang tells replicas apart
by a number from its data-parallel controller, which does not run here. The rest of SGLang must not see that number,
because it would then expect the controller's shared memory.

With DP attention, each DP rank of a group has its own KV cache, and so its own ports.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sglang.srt.managers.scheduler_components import kv_events_publisher, load_publisher
from sglang.srt.runtime_context import get_context, get_parallel

from sglang_kevlar.config.plan import Paths


def port_offset(attn_dp_size: int, attn_dp_rank: int, dp_rank: int | None) -> int:
    """This publisher's offset from the first port. SGLang's function handles DP attention or replicas, not both."""
    return (dp_rank or 0) * attn_dp_size + attn_dp_rank


for _module in (kv_events_publisher, load_publisher):
    _module.select_kv_publisher_dp_rank = port_offset


@contextmanager
def as_replica(group: int, groups: int) -> Iterator[None]:
    """Publishers that are created in this context take this worker group for DP replica ``group`` of ``groups``."""
    with get_parallel().override(dp_rank=group, num_dp_ranks=groups):
        yield


def assign_gate_port(paths: Paths, group: int) -> None:
    """Give this group's launch gate (``--gated-launch-port``) its own port, or none if the gate was opened before.

    Call this after SGLang's `publish`. An operator opens a gate once; a group that restarts finds it open.
    """
    port = get_parallel().gated_launch_port
    if port is not None:
        opened = os.path.exists(paths.gate_opened(group))
        get_context().override("sglang_kevlar", gated_launch_port=None if opened else port + group)


def record_gate_opened(paths: Paths, group: int) -> None:
    """Call this once the scheduler is constructed, which implies that its gate was opened."""
    if get_parallel().gated_launch_port is not None:
        Path(paths.gate_opened(group)).touch()
