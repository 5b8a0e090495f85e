"""The features of a frontend process."""

from __future__ import annotations

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.kv.disaggregation.handoff import Handoffs
from sglang_kevlar.kv.disaggregation.role_hooks import PdRoles
from sglang_kevlar.kv.replication.plans import ReplicationHooks
from sglang_kevlar.router.external.hooks import ExternalWorkerHooks
from sglang_kevlar.server.failover import MakeHooks
from sglang_kevlar.streams.resumable.hooks import ResumableStreamHooks


def request_hooks(paths: Paths) -> list[MakeHooks]:
    return [
        lambda failover: ReplicationHooks(failover.groups, failover.plan, paths),
        PdRoles,
        Handoffs,
        ResumableStreamHooks,
        ExternalWorkerHooks,
    ]
