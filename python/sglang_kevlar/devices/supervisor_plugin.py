"""Tells the device agent how a group fares, and the supervisor when the agent has written a new plan."""

from __future__ import annotations

import contextlib

import msgspec

from sglang_kevlar.config.files import read_json, read_json_if_exists, write_atomically
from sglang_kevlar.config.plan import LaunchPlan, Paths, pool_name
from sglang_kevlar.core import clock
from sglang_kevlar.core.feature_switches import UNRELATED_AFTER_S
from sglang_kevlar.devices.protocol import MAX_FAULTS, Faults, GroupHealth, Orders
from sglang_kevlar.runtime.processes import persistent_memory
from sglang_kevlar.runtime.supervisor.controller import EpochEnd
from sglang_kevlar.runtime.supervisor.plugins import SupervisorContext, SupervisorPlugin

#: how long a group is retried while no frontend has judged its devices
VERDICT_TIMEOUT_S = 180.0
#: A hardware error is related to the last one for this long. A GPU may fail only at the peaks of its load.
HARDWARE_UNRELATED_AFTER_S = 86_400.0
_MAX_CAUSE_LENGTH = 300


class _Revision(msgspec.Struct):
    revision: int


class GroupHealthReporter(SupervisorPlugin):
    def __init__(self, context: SupervisorContext) -> None:
        super().__init__(context)
        self._began_at = now = clock.monotonic()
        #: since when a frontend has had enough failures to judge the devices; None while it has not
        self._judged_since: float | None = None
        self._file = context.paths.group_health(context.group)
        before = read_json_if_exists(self._file, GroupHealth)
        if before is not None and before.revision == context.plan.revision:
            self._health = before
        else:
            self._health = GroupHealth(
                revision=context.plan.revision, since=now, start_s=before.start_s if before else 0
            )
            if context.plan.is_displaced:
                _release_persistent_memory(context.paths, context.group)
        self._write(is_ready=False)

    def on_ready(self, start_s: float) -> None:
        if self.context.plan.has_weight_daemons:  # the next start may have to load the weights, unlike this one
            start_s = max(start_s, self._health.start_s)
        self._write(is_ready=True, was_ready=True, since=clock.monotonic(), start_s=start_s)

    def on_epoch_end(self, end: EpochEnd) -> None:
        health, now = self._health, clock.monotonic()
        earlier = 0 if health.is_ready and now - health.since > UNRELATED_AFTER_S else health.failures
        self._write(
            is_ready=False,
            since=now if health.is_ready else health.since,
            failures=0 if end.planned else earlier + 1,
            failed_at=now,
            cause=_cause_of(end),
            faults=_faults_after(end, health, now),
        )
        if health.is_ready or self._health.failures <= MAX_FAULTS:
            self._judged_since = None
        elif self._judged_since is None:
            self._judged_since = now

    def may_fix_failed_start(self) -> bool:
        orders = read_json_if_exists(self.context.paths.device_orders, Orders)
        if orders is None or orders.assignments is None:
            return clock.monotonic() - self._began_at < VERDICT_TIMEOUT_S
        return self.context.group not in orders.without_remedy

    def is_worth_waiting(self) -> bool:
        """A frontend that has not moved the group after so many failures never will: it may be gone."""
        orders = Orders()
        with contextlib.suppress(OSError):
            orders = read_json(self.context.paths.device_orders, Orders)
        is_overdue = self._judged_since is not None and clock.monotonic() - self._judged_since >= VERDICT_TIMEOUT_S
        may_move = self.context.group not in orders.exhausted and not is_overdue
        return may_move or self.context.group in orders.held

    def has_new_plan(self) -> bool:
        with contextlib.suppress(OSError):  # there is none, or descriptors have run out
            found = read_json(self.context.paths.group_plan(self.context.group), _Revision)
            return found.revision != self.context.plan.revision
        return False

    def _write(self, **changes: object) -> None:
        self._health = msgspec.structs.replace(self._health, **changes)
        with contextlib.suppress(OSError):  # the disk is full; the group serves all the same
            write_atomically(self._file, msgspec.json.encode(self._health))


def _cause_of(end: EpochEnd) -> str:
    return end.cause[:_MAX_CAUSE_LENGTH] or "unknown error"


def _faults_after(end: EpochEnd, health: GroupHealth, now: float) -> Faults:
    earlier = health.faults
    is_hardware = end.facts.is_hardware
    related_for_s = HARDWARE_UNRELATED_AFTER_S if is_hardware and earlier.is_hardware else UNRELATED_AFTER_S
    if end.planned or (health.is_ready and now - health.since > related_for_s):
        earlier = Faults()
    if not end.by_itself or end.facts.has_lost_peer:
        return earlier
    return Faults(
        count=earlier.count + 1,
        failed_starts=earlier.failed_starts + (not health.is_ready),
        is_hardware=is_hardware or earlier.is_hardware,
        cause=earlier.cause if earlier.is_hardware and not is_hardware else _cause_of(end),
        first_at=earlier.first_at if earlier.count else now,
    )


def _release_persistent_memory(paths: Paths, group: int) -> None:
    """The next ranks on the group's GPUs need that memory, and no cache flush would reach the KV in it."""
    launch = read_json(paths.plan, LaunchPlan)
    for rank in launch.ranks if launch.pools else ():
        from sglang_kevlar.kv.persistent.memory import disown

        disown(paths.pool(group, rank))
        if launch.keeps_on_device:
            from sglang_kevlar.weights.rank import gpu_manifest

            gpu_manifest.remove(paths.shared_weights(group, rank))
            for name in (pool_name(group, rank), f"weights of {pool_name(group, rank)}"):
                persistent_memory.drop(paths.kept_descriptors, f"{name}.")
