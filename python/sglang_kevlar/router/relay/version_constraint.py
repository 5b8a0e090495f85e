"""Keeps a relayed request with a version constraint away from workers that would ignore it.

The relay does not see which version has generated each token, so only a worker can hold such a request to its
constraint. Our servers do (`weights.version_gate`), and SGLang drops the field.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.router.workers.worker_channel import WorkerChannel

_CANNOT_HOLD = (
    "weight_version: this request would be relayed to a worker that ignores version constraints. Run the router in "
    "token mode, run SGLang-Kevlar on the workers, or leave the constraint out"
)


def has_constraint(fields: Mapping[str, Any]) -> bool:
    """Whether a request's body restricts the version. Clients also send the object with nulls, or only ``wait``."""
    constraint = fields.get("weight_version")
    return isinstance(constraint, dict) and any(constraint[name] is not None for name in constraint.keys() - {"wait"})


@dataclass(frozen=True, eq=False)
class EnforcingWorkers:
    """The `WeightsConstraint` of all such requests."""

    groups: ConnectedGroups

    def accepts(self, group: GroupLifecycle) -> bool:
        channel = self.groups.channels.get(group.group)
        return isinstance(channel, WorkerChannel) and channel.server.is_kevlar

    def require_one(self) -> None:
        """Raises RefusedError if there are workers, and none enforces constraints. An outage is waited out."""
        workers = [each.lifecycle for each in self.groups.channels.values() if isinstance(each, WorkerChannel)]
        if workers and not any(map(self.accepts, workers)):
            raise RefusedError(400, _CANNOT_HOLD)
