"""Routes requests to the DP ranks of a group that uses DP attention (``--attn-dp-size``).

Each DP rank has its own requests and KV, and all DP ranks compute the rest of the model together. SGLang routes in a
separate controller process. Here the first rank routes as part of its broadcast: all ranks get all messages in one
order, and each rank drops the requests of other DP ranks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
from sglang.srt.managers.load_snapshot import ShmLoadSnapshotReader, shm_path_for
from sglang.srt.runtime_context import get_parallel
from sglang.srt.utils import broadcast_pyobj

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.dp_rank_choice import DpRankChoice, DpRankLoad
from sglang_kevlar.runtime.monitor.loads import of_dp_ranks
from sglang_kevlar.worker.collectives import min_over_ranks
from sglang_kevlar.worker.messages import REQUESTS, resume_of

logger = logging.getLogger(__name__)

_ASK_FOR_WORK: list[tuple[int | None, Any]] = [(-1, None)]
#: A store that lacks more of a prompt has only a shared prefix, for which requests must not crowd onto one DP rank.
MAX_UNSTORED_TOKENS = 256


class DpAttentionRouter:
    """Every rank has one; only the first rank's makes routing decisions."""

    def __init__(self, instance_id: str, stored_tokens: Callable[[Any], int] = lambda request: 0) -> None:
        """``instance_id``: SGLang's name for the group, under which schedulers publish their loads.

        ``stored_tokens``: see `KVConnector.stored_tokens`.
        """
        parallel = get_parallel()
        self._stored_tokens = stored_tokens
        #: whether this rank had background work when it was last idle
        self._has_work = False
        #: first rank only: whether the next broadcast asks all ranks for that, and whether none had any in the last
        self._asks = self._may_sleep = False
        self._dp_size = int(parallel.attn_dp_size)
        self._choice = DpRankChoice(self._dp_size, KevlarArgs())
        self._loads_file = shm_path_for(instance_id)
        self._loads: ShmLoadSnapshotReader | None = None

    def broadcast(
        self, messages: list[Any] | None, local: list[Any], rewrite: Callable[[list[Any]], list[Any]]
    ) -> list[Any]:
        """This DP rank's messages for the step. ``messages`` are those that the first rank has received for all.

        The first rank of each DP rank adds its ``local`` messages, and may change the others with ``rewrite``. So
        the caller has to broadcast that rank's result within the DP rank.
        """
        parallel = get_parallel()
        group = parallel.tp_group
        first = group.rank == group.ranks[0]
        routed = [] if not first or messages is None else [*self._route(messages)]
        if self._asks and not routed:
            routed = _ASK_FOR_WORK
        routed = broadcast_pyobj(routed, group.rank, group.cpu_group, src=group.ranks[0])
        self._asks = self._may_sleep = False
        if routed == _ASK_FOR_WORK:
            routed, self._may_sleep = [], bool(min_over_ranks(np.array([not self._has_work], np.int64))[0])
        if parallel.pp_size == 1:
            self._follow_stored_kv(routed)
        ours = [message for dp_rank, message in routed if dp_rank is None or dp_rank == parallel.attn_dp_rank]
        if parallel.attn_tp_rank == 0 and parallel.attn_cp_rank == 0:
            ours = rewrite(ours) + local
        return ours

    def on_idle(self, has_work: bool, would_sleep: bool) -> bool:
        """Whether this rank must stay awake. While the first rank sleeps, all others wait for its broadcast."""
        self._has_work = has_work
        self._asks = would_sleep and get_parallel().pp_size == 1
        return has_work or (self._asks and not self._may_sleep)

    def _follow_stored_kv(self, routed: list[tuple[int | None, Any]]) -> None:
        """Send each resumed request to the DP rank that its KV was replicated to. A collective call."""
        if not (resumed := [at for at, (_, message) in enumerate(routed) if resume_of(message) is not None]):
            return
        stored = np.zeros((len(resumed), self._dp_size), np.int64)
        stored[:, get_parallel().attn_dp_rank] = [self._stored_tokens(routed[at][1]) for at in resumed]
        for at, tokens in zip(resumed, -min_over_ranks(-stored), strict=True):
            dp_rank, message = routed[at]
            if tokens.max() > max(tokens[dp_rank], len(message.input_ids or ()) - MAX_UNSTORED_TOKENS):
                routed[at] = int(tokens.argmax()), message

    def _route(self, messages: Sequence[Any]) -> Iterator[tuple[int | None, Any]]:
        """Each message with the DP rank that it is for, or with None if it is for all."""
        if any(isinstance(message, REQUESTS) for message in messages):
            self._choice.observe(self._published_loads())
        for message in messages:
            if isinstance(message, REQUESTS):
                yield self._choose_dp_rank(message), message
            else:
                yield getattr(message, "for_dp_rank", None), message

    def _choose_dp_rank(self, request: Any) -> int:
        tokens = len(request.input_ids or ())
        try:
            return self._choice.choose(tokens, request.routed_dp_rank)
        except ValueError as error:
            logger.warning("Request %r: %s. Routing it to the least loaded DP rank.", request.rid, error)
            return self._choice.choose(tokens)

    def _published_loads(self) -> Iterator[DpRankLoad]:
        if self._loads is None:
            self._loads = ShmLoadSnapshotReader(self._loads_file, self._dp_size)
        return of_dp_ranks(self._loads.read_all())
