"""The supervisor's share of a persistent KV pool on GPUs.

`kv.persistent.memory` is imported on first use: it loads numpy, which would delay the start of the supervisor.
"""

from __future__ import annotations

from sglang_kevlar.runtime.supervisor.plugins import SupervisorPlugin


class DevicePoolGuard(SupervisorPlugin):
    """Invalidates the group's KV pools after a crash that may have corrupted them, so that no rank adopts them."""

    def _pools(self) -> list[str]:
        return [self.context.paths.pool(self.context.group, rank) for rank in self.context.plan.ranks]

    def on_memory_fault(self) -> None:
        from sglang_kevlar.kv.persistent import memory

        for pool in self._pools():
            memory.disown(pool)

    def why_state_is_unusable(self, permanent_only: bool) -> str:
        from sglang_kevlar.kv.persistent import memory

        if all(map(memory.is_owned, self._pools())):
            return ""
        return "its KV pool is not persistent, or was invalidated by a crash"
