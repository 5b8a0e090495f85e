"""Makes SGLang take each worker group for a data-parallel replica, where it gives replicas ports of their own.

Replicas publish events of the KV cache, their load and metrics of forward passes, each at the port behind the one
before. SGLang tells its own replicas apart by a number that its data-parallel controller gives them, which we do not
have. Other parts of SGLang must not see the number: they would expect shared memory of that controller.

With data-parallel attention each part of a group has a KV cache, and so ports of its own.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sglang.srt.managers.scheduler_components import kv_events_publisher, load_publisher
from sglang.srt.runtime_context import get_context, get_parallel

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.upstream.adapter import scheduler_api


def port_offset(attn_dp_size: int, attn_dp_rank: int, dp_rank: int | None) -> int:
    """How far the port of this publisher is behind the first. Upstream's knows several parts or several replicas."""
    return (dp_rank or 0) * attn_dp_size + attn_dp_rank


for _module in (kv_events_publisher, load_publisher):
    _module.select_kv_publisher_dp_rank = port_offset


@contextmanager
def as_replica(group: int, groups: int) -> Iterator[None]:
    """Publishers that are created in this context take this worker group for DP replica ``group`` of ``groups``."""
    with get_parallel().override(**{"dp_rank": group, scheduler_api.REPLICA_COUNT: groups}):
        yield


def assign_gate_port(paths: Paths, group: int) -> None:
    """Give the gate of this group (``--gated-launch-port``) a port of its own, or none if it was opened before.

    To be called after upstream's `publish`. An operator opens a gate once; a group that starts again finds it open.
    """
    port = get_parallel().gated_launch_port
    if port is not None:
        opened = os.path.exists(paths.gate_opened(group))
        get_context().override("sglang_kevlar", gated_launch_port=None if opened else port + group)


def record_gate_opened(paths: Paths, group: int) -> None:
    """To be called when the scheduler is made, which it is only behind an open gate."""
    if get_parallel().gated_launch_port is not None:
        Path(paths.gate_opened(group)).touch()
