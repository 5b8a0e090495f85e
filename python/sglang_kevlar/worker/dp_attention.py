"""Gives requests to the parts of a group, where attention is data-parallel (``--attn-dp-size``).

Each part has requests and KV of its own, and all parts compute the rest of the model together. SGLang has a process
that sends each request to a part. Here the first rank does that with its broadcast of requests: all ranks get all
messages in one order, and each rank leaves out the requests of other parts.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from sglang.srt.distributed.communication_op import attn_cp_tp_broadcast_pyobj
from sglang.srt.managers.load_snapshot import ShmLoadSnapshotReader, shm_path_for
from sglang.srt.runtime_context import get_parallel
from sglang.srt.utils import broadcast_pyobj

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.dp_rank_choice import DpRankChoice, DpRankLoad
from sglang_kevlar.runtime.monitor.loads import of_parts
from sglang_kevlar.worker.messages import REQUESTS

logger = logging.getLogger(__name__)


class DpAttentionRouter:
    """This rank's view of them."""

    def __init__(self, instance_id: str) -> None:
        """``instance_id``: upstream's name for the group, under which schedulers publish their loads."""
        parallel = get_parallel()
        self._parts = int(parallel.attn_dp_size)
        self._choice = DpRankChoice(self._parts, KevlarArgs())
        self._loads_file = shm_path_for(instance_id)
        self._loads: ShmLoadSnapshotReader | None = None

    def broadcast(
        self, messages: list[Any] | None, own: list[Any], complete: Callable[[list[Any]], list[Any]]
    ) -> list[Any]:
        """Messages for this rank. The first rank has received ``messages`` for all.

        The first rank of a part has ``own`` messages for that part alone, and may insert more with ``complete``.
        """
        parallel = get_parallel()
        group = parallel.tp_group
        first = group.rank == group.ranks[0]
        given = [] if not first or messages is None else [*self._given(messages)]
        given = broadcast_pyobj(given, group.rank, group.cpu_group, src=group.ranks[0])
        ours = [message for part, message in given if part is None or part == parallel.attn_dp_rank]
        if parallel.attn_tp_rank == 0 and parallel.attn_cp_rank == 0:
            ours = complete(ours) + own
        return attn_cp_tp_broadcast_pyobj(ours)

    def _given(self, messages: Sequence[Any]) -> Iterator[tuple[int | None, Any]]:
        """Each message with the part that it is for, or None if it is for all."""
        if any(isinstance(message, REQUESTS) for message in messages):
            self._choice.observe(self._published())
        for message in messages:
            yield self._part_of(message) if isinstance(message, REQUESTS) else None, message

    def _part_of(self, request: Any) -> int:
        tokens = len(request.input_ids or ())
        try:
            return self._choice.choose(tokens, request.routed_dp_rank)
        except ValueError as error:
            logger.warning("Request %r: %s. The least busy one gets the request.", request.rid, error)
            return self._choice.choose(tokens)

    def _published(self) -> Iterator[DpRankLoad]:
        if self._loads is None:
            self._loads = ShmLoadSnapshotReader(self._loads_file, self._parts)
        return of_parts(self._loads.read_all())
