"""A frontend's record of one replica: where it runs, and in which state. Only its own methods change the state."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from sglang_kevlar.core.feature_switches import UNRELATED_AFTER_S
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices.planner import Device, devices_of
from sglang_kevlar.devices.protocol import AT_HOME, WHY_REBOOT, Assignment, FailedPlacement, Faults, Placement

#: Each state describes the placement. Whether the replica's processes are ready there is `Replica.down_since`.
State = Literal[
    "settled",  # it runs or restarts where it is assigned, at home or elsewhere
    "bridging",  # it runs or starts on its own survivors, while a node that is absent may still return
    "recalled",  # its node has returned within the grace time, so it grows back even if it is the only replica
    "ordered",  # an operator lets it grow back at once, even if no other replica serves
    "returning",  # it has left a placement that worked, and has not been ready at home yet
    "broken",  # it needs other devices, and the search for them is not over
    "stuck",  # it needs other devices, and nothing fits
]


class Obstacle(enum.Enum):
    """Why a replica gets no other devices, or does not grow back. The values are for operators only."""

    UNCHECKED_LAYOUTS = "the smaller layouts are not checked yet"
    NOTHING_FITS = "{}"
    KEEPS_FAILING = "it keeps failing although its GPUs pass their tests, and no others are left to try: {}"
    GAVE_UP = "it cannot start on its own GPUs ({}), and no others are left to try; run `ctl restore` after a repair"
    HOME_FAILED = "it kept failing on its own GPUs ({}); run `ctl restore` after a repair"
    NEEDS_REBOOT = f"its host needs a reboot: {WHY_REBOOT}"
    ABSENT_NODE = "it runs without {} for now"
    CROWDED = "it can grow back, and waits for a quiet moment"
    NO_RESTARTS = "it can grow back, but {}"
    ALONE = "it can grow back, but no other worker group serves; run `ctl restore`"


class Wait(NamedTuple):
    obstacle: Obstacle
    detail: str = ""

    def __str__(self) -> str:
        return self.obstacle.value.format(self.detail)


@dataclass(eq=False)
class Replica:
    home: Placement
    domain: str
    #: the worker group's name at home
    name: str
    #: its slot's position on each of its hosts
    slot: int
    #: Until then, some hosts may not have reported that they run this replica elsewhere.
    known_at: float
    state: State = "settled"
    assignment: Assignment = AT_HOME
    #: None while it is ready
    down_since: float | None = None
    #: meaningful only while it is ready
    ready_since: float = 0.0
    #: while it `needs_devices`: since when; while it is bridging: since when its node has been missed
    broken_since: float = 0.0
    #: since when it has been waiting for a quiet moment in this state; None if it has not
    crowded_since: float | None = None
    #: the placement that it has left; None unless it is bridging or returning
    previous: Placement | None = None
    wait: Wait | None = None
    #: the layouts that are not tried again until an operator's order
    failed_starts: dict[Layout, str] = field(default_factory=dict)
    #: Where it has kept failing: at home first, and then in each trial. It returns only on an operator's order.
    failed_placements: list[FailedPlacement] = field(default_factory=list)

    @property
    def placement(self) -> Placement | None:
        return None if self.assignment.why_idle else self.assignment.placement or self.home

    @property
    def is_displaced(self) -> bool:
        return self.assignment != AT_HOME

    @property
    def is_down(self) -> bool:
        return self.down_since is not None

    @property
    def needs_devices(self) -> bool:
        return self.state in ("broken", "stuck")

    @property
    def group_name(self) -> str:
        return self.assignment.name or self.name

    @property
    def spans_hosts(self) -> bool:
        return len(self.home.parts) > 1

    @property
    def host_ids(self) -> set[str]:
        return {part.host for placement in (self.home, *self.claims) for part in placement.parts}

    @property
    def claims(self) -> list[Placement]:
        """The placements whose devices no other replica may take."""
        return [each for each in (self.placement, self.previous if self.state == "bridging" else None) if each]

    @property
    def waits_for_nodes_since(self) -> float | None:
        return self.broken_since if self.state == "bridging" else self.down_since

    @property
    def suspects(self) -> set[Device]:
        """The devices that all failed placements have in common."""
        failed = [set(devices_of(each.placement)) for each in self.failed_placements]
        return set.intersection(*failed) if failed else set()

    def has_failed_on(self, placement: Placement) -> bool:
        return any(each.placement == placement for each in self.failed_placements)

    # ---- what its hosts report -----------------------------------------------------------------------------------

    def on_ready(self, now: float) -> None:
        if self.is_down:
            self.down_since, self.ready_since = None, now
        if not self.is_displaced and now - self.ready_since > UNRELATED_AFTER_S:
            self.failed_placements = []
        if self.state == "returning":
            self.become_settled(self.assignment)

    def on_down(self, now: float) -> None:
        self.down_since = now

    def on_failing(self, faults: Faults) -> None:
        """It keeps failing where it is, and no test says why."""
        assert self.placement is not None
        if not self.has_failed_on(self.placement):
            self.failed_placements.append(FailedPlacement(self.placement, faults))

    def on_crowded(self, now: float) -> float:
        """It could grow back, but its requests would have to wait. Returns for how long that has been so."""
        if self.crowded_since is None:
            self.crowded_since = now
        return now - self.crowded_since

    def forget_failures(self) -> None:
        self.failed_starts, self.failed_placements = {}, []

    # ---- transitions ---------------------------------------------------------------------------------------------

    def become_settled(self, assignment: Assignment) -> None:
        self._enter("settled", assignment)

    def become_bridging(self, assignment: Assignment, absent: str) -> None:
        """May be repeated, if another node is lost or the layout does not start."""
        assert self.down_since is not None and not self.needs_devices, self.state
        previous = self.previous
        if self.state != "bridging":
            previous, self.broken_since = self.placement, self.down_since
        self._enter("bridging", assignment, previous, Wait(Obstacle.ABSENT_NODE, absent))

    def become_recalled(self) -> None:
        assert self.state == "bridging" and not self.is_down, self.state
        self._enter("recalled", self.assignment)

    def become_ordered(self) -> None:
        assert not self.needs_devices, self.state
        self._enter("ordered", self.assignment)

    def become_returning(self) -> None:
        assert self.is_displaced and not self.is_down, self.state
        self._enter("returning", AT_HOME, previous=self.placement)

    def become_broken(self, now: float) -> None:
        assert not self.needs_devices, self.state
        self._enter("broken", self.assignment)
        self.broken_since = now

    def stay_broken(self, meanwhile: Assignment) -> None:
        """A smaller layout may fit, once a host has checked it."""
        assert self.needs_devices, self.state
        self._enter("broken", meanwhile, wait=Wait(Obstacle.UNCHECKED_LAYOUTS))

    def become_stuck(self, meanwhile: Assignment, wait: Wait) -> None:
        assert self.needs_devices, self.state
        self._enter("stuck", meanwhile, wait=wait)

    def _enter(
        self, state: State, assignment: Assignment, previous: Placement | None = None, wait: Wait | None = None
    ) -> None:
        self.state, self.assignment, self.previous, self.wait = state, assignment, previous, wait
        self.crowded_since = None
