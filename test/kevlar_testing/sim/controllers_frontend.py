"""What a frontend of `controllers_world` has besides its actor, wired as the server's plugins do it."""

from __future__ import annotations

import asyncio
from array import array
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.http_common.group_admin import GroupAdmin
from sglang_kevlar.integrity.auditor import Auditor
from sglang_kevlar.integrity.memory import AuditMemory
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.integrity.repair import Repairs
from sglang_kevlar.integrity.report import IntegrityReport
from sglang_kevlar.integrity.scores import FLOAT32_FLOOR, Scores
from sglang_kevlar.integrity.sglang_probes import SglangProbes
from sglang_kevlar.integrity.traffic import Traffic
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.admin_mixin import AdminMixin
from sglang_kevlar.server.feature_switches import SwitchesPlugin
from sglang_kevlar.server.saved_drains import SavedDrains

if TYPE_CHECKING:
    from kevlar_testing.sim.controllers_world import ControllersWorld


class ScriptedProbes(SglangProbes):
    """A group with corrupt weights gives other scores. All scores differ a little by rounding."""

    def __init__(self, world: ControllersWorld) -> None:
        super().__init__(world.actor, SimpleNamespace(is_idle=lambda: True, paused=False), False)
        self._world = world

    async def run(self, channel: Any, generation: int, probe: Any) -> Scores:
        await asyncio.sleep(0.05)
        if channel.lifecycle.is_over:
            raise InconclusiveError("the group was lost")
        scored = len(probe.context.tokens) - probe.scored_after - 1
        logprob = -9.0 if self._world.corrupt_for[channel.group] else -1.0
        prompt = [logprob + self._rounding() for _ in range(scored)]
        output = [(7, logprob + self._rounding()) for _ in range(probe.decode_steps)]
        return Scores(prompt, output, probe.scored_after)

    def _rounding(self) -> float:
        return self._world.random.gauss(0, self._world.rounding) if self._world.rounding else 0.0


class Controllers(AdminMixin):
    def __init__(self, world: ControllersWorld, run_dir: str) -> None:
        self.failover = failover = world.actor
        self.plugins = []
        self.others, self.rolling = None, SimpleNamespace(refuse_if_in_progress=lambda: None)
        self.admin, paths = GroupAdmin(failover, failover.events, None), Paths(run_dir)
        self.saved_drains = SavedDrains(paths, failover.worker_groups)
        self.saved_drains.restore()
        config = SimpleNamespace(model_config=SimpleNamespace(dtype="torch.float32"))
        self.switches = switches = SwitchesPlugin(paths)
        switches.attach(SimpleNamespace(failover=failover, manager=config))
        self.board, self._traffic = switches._board, Traffic(failover, False)
        failover.hooks += [self.saved_drains, self._traffic, ScriptedProbes(world)]
        self.report = IntegrityReport(NoMetrics())
        self.memory = memory = AuditMemory(paths.audits, len(world.known))
        repairs = Repairs(failover, self, self.report, self._name_requests, memory, world.why_restart_harms)
        self.auditor = Auditor(failover, self.report, repairs, FLOAT32_FLOOR, array("q", range(40)), memory)
        failover.spawn(self.auditor.run())

    async def _name_requests(self, *arguments: Any) -> list[str]:
        return self._traffic.affected(*arguments)[0]
