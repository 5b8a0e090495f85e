"""A rank's feature switches. They take effect through `contract.holds`, and are the same on all ranks of a group."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from sglang_kevlar.core.batch_sizes import BATCH_LIMIT, BatchSize
from sglang_kevlar.core.feature_switches import SWITCHABLE, Switch
from sglang_kevlar.runtime.bootstrap import Incarnation
from sglang_kevlar.runtime.switch_files import SwitchFiles
from sglang_kevlar.upstream import contract
from sglang_kevlar.worker.collectives import gather_from_ranks

logger = logging.getLogger(__name__)

#: If the nodes of a group disagree, the later state wins.
_PRECEDENCE = ("checking", "on", "pending", "off")


class RankSwitches:
    def __init__(self, incarnation: Incarnation) -> None:
        self._incarnation = incarnation
        self._files = SwitchFiles(incarnation.paths, incarnation.group)
        self._flagged: Collection[str] = incarnation.plan.kevlar.disable_features
        self.epoch = incarnation.epoch
        self.switches: dict[str, Switch] = {}
        self._suspended: list[str] = []

    def load(self) -> None:
        """Take over what earlier epochs have left. A collective call."""
        flagged = {name: Switch("off", "flag", "--disable-features") for name in self._flagged if name in SWITCHABLE}
        own = self._files.read()
        everyones, restarts = zip(*gather_from_ranks((own, self._incarnation.afresh)), strict=True)
        found = [item for switches in everyones for item in switches.items()]
        self.switches = flagged | dict(sorted(found, key=lambda item: _PRECEDENCE.index(item[1].state)))
        self.switches.setdefault(BATCH_LIMIT, Switch("on"))  # it needs no self-check
        for feature, switch in self.switches.items():
            # The self-check would delay the recovery from a crash, so it waits for a planned restart.
            if switch.state == "pending" and any(restarts):
                self.switches[feature] = Switch("checking", is_enabled_by_operator=switch.cause == "operator")
            if self.switches[feature] != own.get(feature) and not self._incarnation.ahead:
                self._files.write(feature, self.switches[feature])
        self._apply()

    @property
    def batch_limit(self) -> BatchSize:
        return self.switches[BATCH_LIMIT].limit_in_force if contract.holds(BATCH_LIMIT) else BatchSize()

    def is_unchecked(self, feature: str) -> bool:
        return contract.holds(feature) and (feature not in self.switches or self.switches[feature].state == "checking")

    def has_passed(self, feature: str) -> bool:
        switch = self.switches.get(feature)
        return switch is not None and switch.state == "on" and not switch.reason

    def verdict_without_proof(self, feature: str) -> Switch | None:
        """For a feature that must not run unproven, when no more checks follow. None if its switch can stay."""
        switch = self.switches.get(feature, Switch("checking"))
        if switch.is_off or (switch.state == "on" and (switch.is_enabled_by_operator or not switch.reason)):
            return None
        reason = switch.reason or "was not checked, because the self-check is off or cannot run"
        if switch.is_enabled_by_operator:
            return Switch("on", reason=reason)
        advice = f"`ctl enable {feature}` and `ctl restart --all` turn it on at your own risk"
        return Switch("off", "inconclusive", f"{reason}; it is untested with this kind of model; {advice}")

    def set(self, feature: str, switch: Switch) -> None:
        if not switch.is_off and feature in self.switches and self.switches[feature].is_enabled_by_operator:
            switch = replace(switch, is_enabled_by_operator=True)
        self.switches[feature] = switch
        self._files.write(feature, switch)
        self._apply()

    def blame(self, feature: str, reason: str, is_serving: bool) -> None:
        """The feature is about to end this epoch."""
        logger.error("The feature %s has crashed this rank, so the worker group restarts without it.", feature)
        self.set(feature, Switch("off", "crash" if is_serving else "self-check", reason[:300], self.epoch))

    @contextmanager
    def suspended(self, feature: str) -> Iterator[None]:
        self._suspended = [feature]
        self._apply()
        yield
        self._suspended = []
        self._apply()

    def _apply(self) -> None:
        off = [feature for feature, switch in self.switches.items() if switch.is_off]
        contract.set_switched_off([*off, *self._suspended, *(name for name in self._flagged if name not in SWITCHABLE)])
