"""One rank of a worker group, which computes.

This is SGLang's scheduler process with our `KevlarScheduler` in it. It imports SGLang. When the supervisor orders it to
join an epoch, it creates communicators and a scheduler, which loads this rank's shard of the weights, and serves.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sglang_kevlar.reform.policy import IN_PLACE
from sglang_kevlar.runtime.bootstrap import GroupMember, Incarnation, argument_parser, name_group, run_member

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

    from sglang_kevlar.chaos.fault_injection import FaultInjectionServer
    from sglang_kevlar.weights.rank.loader import StartWeights
    from sglang_kevlar.worker.rank_scheduler import RankScheduler


class _ReadyPipe:
    """Stands in for the pipe through which upstream's scheduler process reports its initialisation."""

    def __init__(self, incarnation: Incarnation) -> None:
        self._incarnation = incarnation

    def send(self, init_info: dict[str, Any]) -> None:
        self._incarnation.send(init_info)


class Rank:
    """The life of this process."""

    def __init__(self, membership: GroupMember, rank: int, in_place: bool) -> None:
        """``in_place``: this process ends with its epoch, also where others outlive it (`reforming_rank`)."""
        self.membership = membership
        self._in_place = in_place
        self._rank = rank
        self.pp_rank, self.tp_rank = divmod(rank, membership.plan.tp_size)
        self._weights: StartWeights

    def run(self) -> bool:
        """Returns whether this process ended as it should."""
        plan = self.membership.plan
        server_args = self.membership.load_upstream()
        # By default, upstream starts a rank through numactl to bind it to a NUMA node. With "0", the rank binds itself.
        os.environ["SGLANG_NUMA_BIND_V2"] = "0"
        from sglang.srt.managers import scheduler as upstream
        from sglang.srt.utils import maybe_reindex_device_id

        if plan.kevlar.worker_groups > 1:
            name_group(upstream, self.membership.group)
        with maybe_reindex_device_id(plan.gpu_ids[self.membership.group][self._rank]) as gpu_id:
            self._prepare(server_args)
            if plan.reforms and not self._in_place:
                from sglang_kevlar.reform import rank as reforming_rank

                return reforming_rank.serve(self, server_args, gpu_id)
            return self.serve(server_args, gpu_id)

    def _prepare(self, server_args: ServerArgs) -> None:
        """Do what needs no epoch."""
        from sglang_kevlar.weights.rank import trainer_tensors
        from sglang_kevlar.worker import guarded_requests

        guarded_requests.install()
        trainer_tensors.install(self.membership.paths)
        paths, group = self.membership.paths, self.membership.group
        if server_args.weight_cache_mode == "client":
            from sglang_kevlar.weights.rank import cache_daemon

            cache_daemon.prepare(Path(paths.mapped(group, self._rank)))
        from sglang_kevlar.weights.rank.loader import StartWeights

        self._weights = StartWeights(self.membership.plan, paths, group, self._rank, files_first=self._in_place)

    def serve(self, server_args: ServerArgs, gpu_id: int) -> bool:
        """Serve in one epoch. Returns whether the scheduler ended as it should."""
        from sglang_kevlar.worker.rank_scheduler import RankScheduler

        gc.collect()
        gc.freeze()  # what exists now is never garbage
        incarnation = self.membership.next_epoch()
        if incarnation is None:
            return True
        scheduler = self.run_scheduler(RankScheduler, server_args, incarnation, gpu_id)
        return scheduler is not None and bool(scheduler.gracefully_exit)

    def run_scheduler(
        self, kind: Callable[..., RankScheduler], server_args: ServerArgs, incarnation: Incarnation, gpu_id: int
    ) -> RankScheduler | None:
        """Run upstream's scheduler until it ends. Returns it if it could be made. ``kind``: makes it."""
        from sglang.srt.managers import scheduler as upstream

        from sglang_kevlar.worker.rank_scheduler import RankEpoch

        plan = self.membership.plan
        if incarnation.ahead:
            incarnation.begin_ahead()
        if incarnation.ahead or (plan.keeps_on_device and incarnation.epoch > 1):
            # Another epoch, or what it has left, is on the devices too, and may take more of one than of another.
            os.environ.setdefault("SGLANG_ENABLE_TP_MEMORY_INBALANCE_CHECK", "false")
        self._weights.begin(ahead=incarnation.ahead)
        orders = self._orders(incarnation) if plan.kevlar.allow_chaos else None
        epoch = RankEpoch(incarnation, self._rank, self._weights, orders)
        upstream.Scheduler = partial(kind, epoch)
        place = (gpu_id, self.tp_rank, self.pp_rank, plan.attention_part(self.tp_rank))
        # This function also returns after an exception, which it has logged.
        upstream.run_scheduler_process(server_args, incarnation.port_args(), *place, _ReadyPipe(incarnation))
        scheduler, epoch.scheduler = epoch.scheduler, None
        return scheduler

    def _orders(self, incarnation: Incarnation) -> FaultInjectionServer:
        from sglang_kevlar.chaos.fault_injection import FaultInjectionServer

        return FaultInjectionServer(
            incarnation.paths.channel(incarnation.group, incarnation.epoch, f"chaos{self._rank}")
        )


def main() -> None:
    parser = argument_parser()
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument(IN_PLACE, action="store_true", dest="in_place")
    args = parser.parse_args()
    membership = GroupMember(args, "rank", f"rank{args.rank}")
    run_member(membership, Rank(membership, args.rank, args.in_place).run)
