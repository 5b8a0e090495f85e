"""The process of one rank: SGLang's scheduler process, with `KevlarScheduler` in place of SGLang's scheduler.

The process imports SGLang and waits. When the supervisor orders it to join an epoch, it creates communicators and a
scheduler, which loads this rank's shard of the weights, and serves.
"""

from __future__ import annotations

import argparse
import gc
import logging
import os
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from sglang_kevlar.config.kv_identity import kv_identity
from sglang_kevlar.config.load_records import LoadRecords
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core.init_info import RESOLVED_FLAGS, InitInfo
from sglang_kevlar.runtime import bootstrap
from sglang_kevlar.runtime.bootstrap import GroupMember, Incarnation, name_group, run_member
from sglang_kevlar.worker.interfaces import KVConnector, RankPlugin, StandbyUnavailableError
from sglang_kevlar.worker.seeds import assign_seed

if TYPE_CHECKING:
    from sglang.srt.server_args import PortArgs, ServerArgs

    from sglang_kevlar.worker.scheduler import KevlarScheduler

logger = logging.getLogger(__name__)

#: How long the supervisor may take to end all ranks of a warm standby that cannot be prepared now.
_STANDBY_EXIT_TIMEOUT_S = 10.0


class EpochFeatures(NamedTuple):
    connectors: Sequence[KVConnector] = ()
    plugins: Sequence[RankPlugin] = ()


#: Called once for each epoch that the rank joins.
MakeFeatures = Callable[[Incarnation], EpochFeatures]


class _ReadyPipe:
    """Replaces the pipe through which SGLang's scheduler process reports that it is ready."""

    def __init__(self, incarnation: Incarnation, created: list[KevlarScheduler]) -> None:
        """``created`` has the scheduler by the time of `send`."""
        self._incarnation, self._created = incarnation, created

    def send(self, init_info: dict[str, Any]) -> None:
        self._created[0].when_ready(init_info, self._report)

    def _report(self, init_info: dict[str, Any]) -> None:
        plan = self._incarnation.plan
        info = InitInfo.read(init_info)
        info.is_prefill = self._incarnation.group < plan.kevlar.prefill_groups
        info.weights_from = info.weights_from or "files"
        if plan.devices is not None and plan.is_reduced:
            info.reduced_layout = (*plan.layout, plan.layout.ranks / plan.devices.layout.ranks)
        if plan.has_weight_daemons:
            info.has_weight_daemons = True
        info.kv_identity = kv_identity() | {RESOLVED_FLAGS: plan.configuration and plan.configuration.tensor_format}
        self._incarnation.send(info.added_to(init_info))


class Rank:
    """This process, once SGLang is imported."""

    def __init__(self, membership: GroupMember, number: int, server_args: ServerArgs, gpu_id: int) -> None:
        """``number``: counts the group's ranks, stage by stage. ``gpu_id``: the device as this process sees it."""
        self.membership = membership
        self.number = number
        self.pp_rank, self.tp_rank = divmod(number, membership.plan.tp_size)
        self.server_args = server_args
        self.gpu_id = gpu_id

    def serve(self, make_features: MakeFeatures) -> bool:
        """Serve one epoch. Returns whether the scheduler exited cleanly."""
        import sglang_kevlar.worker.scheduler  # noqa: F401  (before the freeze)

        gc.collect()
        gc.freeze()  # what exists now never becomes garbage
        incarnation = self.membership.next_epoch()
        if incarnation is None:
            return True
        scheduler = self.run_scheduler(incarnation, make_features)
        return scheduler is not None and bool(scheduler.gracefully_exit)

    def run_scheduler(self, incarnation: Incarnation, make_features: MakeFeatures) -> KevlarScheduler | None:
        """Run a scheduler until its loop ends, and return it. Returns None if it could not be constructed."""
        from sglang.srt.managers import scheduler as upstream

        plan = self.membership.plan
        if incarnation.ahead:
            incarnation.begin_ahead()
        if incarnation.ahead or (plan.keeps_on_device and incarnation.epoch > 1):
            # Another epoch, or the memory that it has left, is on the devices too, and may fill them unevenly.
            os.environ.setdefault("SGLANG_ENABLE_TP_MEMORY_INBALANCE_CHECK", "false")
        features = make_features(incarnation)
        created: list[KevlarScheduler] = []

        def create(server_args: ServerArgs, port_args: PortArgs) -> KevlarScheduler:
            upstream.Scheduler = original  # `contract.holds` looks the class up by this name
            created.append(_create_scheduler(incarnation, features, server_args, port_args))
            return created[0]

        original, upstream.Scheduler = upstream.Scheduler, create
        place = (self.gpu_id, self.tp_rank, self.pp_rank, plan.attn_dp_rank(self.tp_rank))
        # This function also returns after an exception, which it has logged.
        upstream.run_scheduler_process(
            self.server_args, incarnation.port_args(), *place, _ReadyPipe(incarnation, created)
        )
        upstream.Scheduler = original  # `create` would keep the scheduler and its KV pool alive
        return created.pop() if created else None

    def run_again(self, scheduler: KevlarScheduler, incarnation: Incarnation, make_features: MakeFeatures) -> None:
        """Run the scheduler of the last epoch in this one, until its loop ends. An exception ends the process."""
        _create_scheduler(incarnation, make_features(incarnation), self.server_args, incarnation.port_args(), scheduler)
        _ReadyPipe(incarnation, [scheduler]).send(scheduler.get_init_info())
        try:
            scheduler.run_event_loop()
        except Exception:
            logger.exception("Scheduler hit an exception:")  # SGLang's words, for which operators search
            raise SystemExit(1) from None


def _create_scheduler(
    incarnation: Incarnation,
    features: EpochFeatures,
    server_args: ServerArgs,
    port_args: PortArgs,
    reused: KevlarScheduler | None = None,
) -> KevlarScheduler:
    """If construction fails, tells the supervisor why."""
    import torch

    from sglang_kevlar.worker import replicas
    from sglang_kevlar.worker.scheduler import KevlarScheduler
    from sglang_kevlar.worker.switches import RankSwitches

    def wait_for_promotion() -> None:
        incarnation.heartbeat.start()
        incarnation.wait_for_promotion()

    try:
        incarnation.label_metrics()
        replicas.assign_gate_port(incarnation.paths, incarnation.group)
        assign_seed(incarnation, server_args)
        construct = KevlarScheduler if reused is None else reused.construct_again
        scheduler = construct(
            server_args,
            port_args,
            connectors=features.connectors,
            plugins=features.plugins,
            heartbeat=incarnation.heartbeat,
            switches=RankSwitches(incarnation),
            replica=(incarnation.group, incarnation.plan.kevlar.worker_groups),
            hang_timeout_s=incarnation.plan.kevlar.hang_timeout,
            wait_for_promotion=wait_for_promotion if incarnation.ahead else None,
        )
    except Exception as error:
        if incarnation.ahead and isinstance(error, StandbyUnavailableError | torch.OutOfMemoryError):
            incarnation.send({"status": "not now", "error": " ".join(str(error).split())[:300]})
            time.sleep(_STANDBY_EXIT_TIMEOUT_S)
            os._exit(1)
        # SGLang logs the exception too, but the supervisor kills this process as soon as it reads the report.
        logger.exception("%s failed to start", incarnation.membership.member)
        incarnation.send(bootstrap.error_status(error))
        raise
    replicas.record_gate_opened(incarnation.paths, incarnation.group)
    incarnation.heartbeat.idle()
    return scheduler


def argument_parser() -> argparse.ArgumentParser:
    parser = bootstrap.argument_parser()
    parser.add_argument("--rank", type=int, required=True)
    return parser


def main(args: argparse.Namespace, serve: Callable[[Rank], bool]) -> None:
    """Run the process. ``serve`` sets up the features, serves, and returns whether the exit is clean."""
    membership = GroupMember(args, "rank", f"rank{args.rank}")
    run_member(membership, lambda: _run(membership, args.rank, serve))


def _run(membership: GroupMember, number: int, serve: Callable[[Rank], bool]) -> bool:
    server_args = membership.load_upstream()
    # By default, SGLang starts a rank through numactl to bind it to a NUMA node. With "0", the rank binds itself.
    os.environ["SGLANG_NUMA_BIND_V2"] = "0"
    from sglang.srt.arg_groups.overrides import resolving_view
    from sglang.srt.managers import scheduler as upstream
    from sglang.srt.utils import maybe_reindex_device_id

    from sglang_kevlar.worker import guarded_requests
    from sglang_kevlar.worker.weights_id import loaded_weights_id

    view = resolving_view(server_args)
    files = WeightFiles(view.model_path, view.load_format, view.revision, view.download_dir)
    is_first_on_host = number == membership.plan.ranks.start
    loaded_weights_id.install(files, LoadRecords(membership.paths.loads), membership.group, is_first_on_host)
    if membership.plan.kevlar.worker_groups > 1:
        name_group(upstream, membership.group)
    with maybe_reindex_device_id(membership.plan.gpu_ids[membership.group][number]) as gpu_id:
        guarded_requests.install()
        return serve(Rank(membership, number, server_args, gpu_id))
