"""What follows a finding, for each value of --on-corruption, and when restarts do not help."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.feature_switches import DISTRUSTED
from sglang_kevlar.core.kv_discards import KvDiscards
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.repair import MAX_RESTARTS, Repairs, WrongAnswer
from sglang_kevlar.integrity.report import Finding, IntegrityReport
from sglang_kevlar.observability.metrics import NoMetrics

CORRUPT = Verdict(1.0, 0.15, True)


class World:
    """Stands for the frontend of `Repairs`, and records what is done to group 0."""

    def __init__(self, mode: str, others_serve: bool = True, discard_problem: str | None = None) -> None:
        self.done: list[str] = []
        self.warning = ""
        self.drains = {"operator": 0.0}
        self._discard_problem = discard_problem
        self._tasks: list[asyncio.Task] = []
        self.report = IntegrityReport(NoMetrics())
        #: group 0, if a test has put it here, and what it was sent
        self.channels: dict[int, SimpleNamespace] = {}
        self.sent: list = []
        router = SimpleNamespace(any_serves=lambda: others_serve)
        failover = SimpleNamespace(
            plan=SimpleNamespace(kevlar=KevlarArgs(on_corruption=mode)),
            groups=SimpleNamespace(
                router=router, channels=self.channels, send=lambda _, order: self.sent.append(order)
            ),
            spawn=self._spawn,
            discards=KvDiscards(self._discard, self._spawn, NoMetrics()),
        )
        self.repairs = Repairs(failover, self, self.report, self._name_requests)

    def _spawn(self, coroutine) -> None:
        self._tasks.append(asyncio.create_task(coroutine))

    async def _discard(self) -> str | None:
        self.done.append("discard")
        return self._discard_problem

    async def _name_requests(self, group, since, first_block, warning) -> list[str]:
        self.warning = warning
        return ["a"]

    async def restart_group(self, group, owner) -> None:
        self.done.append("restart")

    async def drain_group(self, group, grace, owner) -> None:
        self.done.append("drain")
        self.drains[owner] = grace

    async def undrain_group(self, group, owner) -> None:
        self.done.append("undrain")
        self.drains.pop(owner, None)

    async def settle(self) -> str:
        """Returns the state of the only finding."""
        for _ in range(20):
            await asyncio.sleep(0)
        assert not [task.exception() for task in self._tasks if task.done() and task.exception()]
        [finding] = self.report.findings
        return finding.state

    async def answer(self, is_right: bool) -> str:
        """A new epoch of the group answers."""
        channel = SimpleNamespace(group=0, lifecycle=SimpleNamespace(known=SimpleNamespace(drains=self.drains)))
        if is_right:
            self.repairs.on_right_answer(channel)
        else:
            self.repairs.on_wrong_answer(WrongAnswer(channel, CORRUPT, 0.0))
        return await self.settle()


@pytest.mark.parametrize(
    ("mode", "problem", "done", "state"),
    [
        ("report", None, [], "reported"),
        ("discard", None, ["discard"], "repaired"),
        ("discard", "a group is busy", ["discard"], "repair failed"),
    ],
)
async def test_corrupt_kv_is_discarded_unless_only_reports_are_wanted(mode, problem, done, state):
    world = World(mode, discard_problem=problem)
    world.repairs.on_corrupt_kv(0, CORRUPT, 0.0, None)
    assert (await world.settle(), world.done, world.warning, world.repairs.discards) == (state, done, "", 0)


async def test_a_wrong_group_keeps_serving_by_default_and_its_requests_are_marked():
    world = World("discard")
    assert [await world.answer(False), await world.answer(False)] == ["reported"] * 2
    assert world.done == ["discard"] and "wrong answer" in world.warning
    assert (await world.answer(True), world.done, world.warning) == ("repaired", ["discard"] * 2, "")


@pytest.mark.parametrize(("others_serve", "is_undrained"), [(True, False), (False, True)])
async def test_after_the_last_restart_only_the_last_group_serves_again(others_serve, is_undrained):
    world = World("restart", others_serve)
    states = [await world.answer(False) for _ in range(10 * MAX_RESTARTS)]
    assert states[MAX_RESTARTS - 1 : MAX_RESTARTS + 1] == ["repairing", "repair failed"]
    assert world.done.count("restart") == MAX_RESTARTS
    assert ("undrain" in world.done) is is_undrained and world.warning

    assert await world.answer(True) == "repaired"
    assert world.done[-2:] == ["discard", "undrain"] and not world.repairs.is_wrong(0)
    assert [*world.drains] == ["operator"]


@pytest.mark.parametrize("answers", [[True], [False, True]])
async def test_the_repair_of_an_earlier_frontend_is_finished(answers):
    world = World("restart")
    world.drains["audit"] = 0.0
    world.repairs.inherit([Finding(0, "known_answer", CORRUPT, "repairing")])
    assert await world.settle() == "reported"
    assert [await world.answer(is_right) for is_right in answers] == ["repairing", "repaired"][-len(answers) :]
    assert world.done[-2:] == ["discard", "undrain"] and [*world.drains] == ["operator"]


@pytest.mark.parametrize(
    ("knows_reset", "off", "is_told"), [(True, (), True), (True, ("reset",), False), (False, (), False)]
)
def test_a_finding_rules_out_the_reset_of_a_group_that_could_have_one(knows_reset, off, is_told) -> None:
    async def script() -> None:
        world = World("report")
        lifecycle = SimpleNamespace(knows_reset=knows_reset, features_off=off, has_weight_daemons=False)
        world.channels[0] = SimpleNamespace(lifecycle=lifecycle)
        await world.answer(is_right=False)
        assert [order.switches for order in world.sent] == [{"reset": DISTRUSTED}] * is_told

    asyncio.run(script())
