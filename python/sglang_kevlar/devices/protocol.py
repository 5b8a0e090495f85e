"""What the device agent of each host (`devices.agent`) and the frontend's `DevicePool` tell each other.

Reports and orders are complete, and do not build on earlier ones, so either side may restart at any time. They travel
as JSON: through files on the frontend's host, and in a `DevicesMessage` from other hosts.

A *host* is one launch. It has a *slot* for each of its supervisors; a launch that joins a frontend has one. A replica's
*home* is the devices that its flags name.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from sglang_kevlar.core.layout import Layout

#: the id of the frontend's own host
LOCAL_HOST = "local"
#: the longest time between two reports of a host: while all its groups serve at home, and otherwise
CALM_INTERVAL_S, BUSY_INTERVAL_S = 5.0, 0.5
#: After this many faults in a row on devices that pass their tests, a replica tries others.
MAX_FAULTS = 3
#: explains `HostReport.needs_reboot` to operators
WHY_REBOOT = "a GPU has fallen off the bus, so NCCL can start no worker group of several ranks"


class Part(msgspec.Struct, frozen=True):
    """The devices of a replica on one host, in rank order."""

    host: str
    devices: tuple[int, ...]


class Placement(msgspec.Struct, frozen=True):
    replica: str
    layout: Layout
    #: in node order; all have the same number of devices
    parts: tuple[Part, ...]


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """What a slot runs: its part of a placement, nothing, or by default its part of its home."""

    placement: Placement | None = None
    why_idle: str = ""
    #: of a placement on nodes: the group's name, and where its first node listens
    name: str = ""
    head: str = ""


AT_HOME = Assignment()


class Home(msgspec.Struct, frozen=True, kw_only=True):
    replica: str
    #: the name by which frontends know the group, if this is its first node
    name: str
    nodes: int
    devices: tuple[int, ...]


def node_id(replica: str, node_rank: int) -> str:
    """A host that replaces a lost one with the same flags gets the same id."""
    return f"{replica}/{node_rank}"


class Faults(msgspec.Struct, frozen=True, kw_only=True):
    """The epochs of one plan that have failed in a row by themselves: not by a kill, or by the loss of a peer."""

    count: int = 0
    #: how many of them never became ready
    failed_starts: int = 0
    #: whether CUDA has reported a hardware error in one of them
    is_hardware: bool = False
    #: of the last hardware error, or else of the last failure
    cause: str = ""
    #: when the first one failed, by the monotonic clock of its host
    first_at: float = 0.0


class GroupHealth(msgspec.Struct, frozen=True, kw_only=True):
    """From a supervisor to the agent of its host."""

    #: of the plan that the supervisor follows; no rank of an earlier plan can run any more
    revision: int = 0
    is_ready: bool = False
    #: when ``is_ready`` last changed, in monotonic seconds
    since: float = 0.0
    #: whether an epoch with this plan has been ready
    was_ready: bool = False
    #: epochs with this plan that have failed in a row, with the time and the cause of the last failure
    failures: int = 0
    failed_at: float = 0.0
    cause: str = ""
    faults: Faults = Faults()
    #: the duration of the last successful start with any plan; 0 before the first
    start_s: float = 0.0


class SlotReport(msgspec.Struct, frozen=True, kw_only=True):
    #: None on a spare node
    home: Home | None
    assignment: Assignment = AT_HOME
    #: of the plan for ``assignment``
    revision: int = 0
    is_ready: bool = False
    has_failed: bool = False
    #: why the assignment does not start although its devices on this host work; empty if that is not known
    why_unstartable: str = ""
    faults: Faults = Faults()
    #: whether its devices on this host have passed a test since the first of ``faults``
    has_passed_tests: bool = False
    start_s: float = 0.0


class DeviceReport(msgspec.Struct, frozen=True, kw_only=True):
    index: int
    #: empty if the driver gave none at launch
    uuid: str = ""
    #: "failed": a test has failed. The device is avoided, but a replica with no alternative keeps trying it, so that a
    #: wrong verdict costs nothing. "corrupt" (a test gave a wrong result) and "ordered" (by an operator): never used.
    state: Literal["healthy", "testing", "failed", "corrupt", "ordered"] = "healthy"
    reason: str = ""
    #: whether the driver confirms "failed". No replica then keeps trying the device.
    is_confirmed: bool = False
    is_spare: bool = False
    #: the id of the last `Command` that was carried out
    command: str = ""

    @property
    def is_quarantined(self) -> bool:
        return self.state not in ("healthy", "testing")

    @property
    def is_barred(self) -> bool:
        return self.state in ("corrupt", "ordered")


class FailedStart(msgspec.Struct, frozen=True):
    replica: str
    layout: Layout
    cause: str


class FailedPlacement(msgspec.Struct, frozen=True):
    """A replica has kept failing on these devices, although they pass their tests."""

    placement: Placement
    faults: Faults


class HostReport(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    label: str = ""
    #: equal for hosts whose devices may form one replica
    domain: str
    #: HOST:PORT at which this host could be a first node; empty unless it is a node of a multi-node group
    address: str = ""
    devices: list[DeviceReport]
    slots: list[SlotReport]
    #: for each smaller layout, by name: why it cannot work, or "". None until the layouts are checked.
    refusals: dict[str, str] | None = None
    #: those of the last orders, for a frontend that has restarted
    failed_starts: list[FailedStart] = []
    failed_placements: list[FailedPlacement] = []
    #: whether a GPU has fallen off the bus, so that no replica of several ranks can start here (`nvml.has_lost_gpu`)
    needs_reboot: bool = False
    #: The host reports three times within this time, and may be taken for lost after a longer silence.
    lease_s: float = 3 * CALM_INTERVAL_S
    #: whether this host takes assignments from the receiving frontend
    obeys: bool = True


class Command(msgspec.Struct, frozen=True):
    """An operator's order for one device."""

    id: str
    #: why the device is quarantined; empty to release it
    reason: str


class Orders(msgspec.Struct, frozen=True, kw_only=True):
    #: for each slot; None leaves them as they are
    assignments: list[Assignment] | None = None
    #: the slots whose failure to start no other placement would cure
    without_remedy: list[int] = []
    #: For --give-up-after: the slots that have no other devices or layout left to try, and those whose group an
    #: operator or an audit has drained.
    exhausted: list[int] = []
    held: list[int] = []
    #: whether a smaller layout may be needed soon
    needs_layouts: bool = False
    failed_starts: list[FailedStart] = []
    failed_placements: list[FailedPlacement] = []
    #: by device index
    commands: dict[int, Command] = {}
