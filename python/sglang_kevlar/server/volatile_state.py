"""Which groups still have what a control call has left in their ranks, if no restart restores it.

These are the routes that `upstream.state` lists as lost. A restarted group would respond to a call that depends on such
state with a misleading error, or with an empty result. So that call goes only to the groups that have the state. If
none is left, its error names the restart.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from sglang.srt.managers.io_struct import (
    AttachHiCacheStorageReqInput,
    CheckWeightsReqInput,
    ClearHiCacheReqInput,
    DetachHiCacheStorageReqInput,
    ExpertDistributionReq,
    ExpertDistributionReqType,
    InitWeightsSendGroupForRemoteInstanceReqInput,
    ProfileReq,
    ProfileReqType,
    SendWeightsToRemoteInstanceReqInput,
)

from sglang_kevlar.server.fan_out import GroupEpoch


class _Effect(Enum):
    CREATES = auto()
    NEEDS = auto()
    #: it needs the state, and ends it
    CONSUMES = auto()
    #: it ends the state, and also works without it
    DELETES = auto()


class _Use(NamedTuple):
    #: the name of the state in errors
    state: str
    effect: _Effect


_PROFILE = "the profile"
_EXPERT_RECORD = "the record of the expert distribution"
_SNAPSHOT = "the snapshot of the weights"
_SEND_GROUP = "the process group for sending weights"
_STORAGE = "the attached storage backend"

#: by the type of a request, and its action if it has one
_USES: dict[tuple[type, object], _Use] = {
    (ProfileReq, ProfileReqType.START_PROFILE): _Use(_PROFILE, _Effect.CREATES),
    (ProfileReq, ProfileReqType.STOP_PROFILE): _Use(_PROFILE, _Effect.CONSUMES),
    (ExpertDistributionReq, ExpertDistributionReqType.START_RECORD): _Use(_EXPERT_RECORD, _Effect.CREATES),
    (ExpertDistributionReq, ExpertDistributionReqType.STOP_RECORD): _Use(_EXPERT_RECORD, _Effect.NEEDS),
    (ExpertDistributionReq, ExpertDistributionReqType.DUMP_RECORD): _Use(_EXPERT_RECORD, _Effect.NEEDS),
    (CheckWeightsReqInput, "snapshot"): _Use(_SNAPSHOT, _Effect.CREATES),
    (CheckWeightsReqInput, "compare"): _Use(_SNAPSHOT, _Effect.NEEDS),
    (InitWeightsSendGroupForRemoteInstanceReqInput, None): _Use(_SEND_GROUP, _Effect.CREATES),
    (SendWeightsToRemoteInstanceReqInput, None): _Use(_SEND_GROUP, _Effect.NEEDS),
    (AttachHiCacheStorageReqInput, None): _Use(_STORAGE, _Effect.CREATES),
    (ClearHiCacheReqInput, None): _Use(_STORAGE, _Effect.NEEDS),
    (DetachHiCacheStorageReqInput, None): _Use(_STORAGE, _Effect.DELETES),
}


def _use_of(request: Any) -> _Use | None:
    action = None
    if isinstance(request, ProfileReq):
        action = request.req_type
    elif isinstance(request, CheckWeightsReqInput | ExpertDistributionReq):
        action = request.action
    return _USES.get((type(request), action))


@dataclass
class _Holders:
    #: the request that has created the state
    request: Any
    members: set[GroupEpoch] = field(default_factory=set)


class VolatileState:
    """Knows only the calls of this frontend. A call that depends on an earlier frontend's goes to all groups."""

    def __init__(self) -> None:
        self._holders: dict[str, _Holders] = {}

    def applied(self, request: Any, member: GroupEpoch) -> None:
        """A group has carried out ``request``."""
        if (use := _use_of(request)) is None or use.effect is not _Effect.CREATES:
            return
        holders = self._holders.get(use.state)
        if holders is None or holders.request is not request:
            holders = self._holders[use.state] = _Holders(request)
        holders.members.add(member)

    def finished(self, request: Any) -> None:
        """The caller of ``request`` gets its result."""
        if (use := _use_of(request)) is not None and use.effect in (_Effect.CONSUMES, _Effect.DELETES):
            self._holders.pop(use.state, None)

    def needed_by(self, request: Any) -> Collection[GroupEpoch] | None:
        """The groups, alive or not, that had the state on which ``request`` depends. None if any group will do."""
        use = _use_of(request)
        if use is None or use.effect not in (_Effect.NEEDS, _Effect.CONSUMES) or use.state not in self._holders:
            return None
        return self._holders[use.state].members

    def describe_loss(self, request: Any, alive: Collection[GroupEpoch]) -> str:
        """A clause that says which groups have lost the state on which ``request`` depends; empty if none has."""
        use = _use_of(request)
        lost = sorted(group for group, epoch in self.needed_by(request) or () if (group, epoch) not in alive)
        if use is None or not lost:
            return ""
        return f"{use.state} was lost in the restart of worker group {', '.join(map(str, lost))}"
