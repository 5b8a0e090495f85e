"""Which optional features are off in which worker group, and why. Nothing here does I/O.

A group switches off a feature that fails its self-check or crashes a rank (`worker.switches`). `SwitchBoard` decides
what only a frontend can know: that a second group has confirmed a crash, or that no request explains a group's crashes.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Literal

import msgspec

from sglang_kevlar.core.evidence import Incident, Verdict

#: the features with which a resumed request reuses KV
KV_REUSE = frozenset({"kv-replication", "kv-promotion", "persistent-kv"})
#: Those of `upstream.contract.OPTIONAL` that can be switched while the server runs. Safe mode has none of them.
SWITCHABLE = (*sorted(KV_REUSE), "kv-copy-kernel", "forced-decode", "sampling-guard", "known-answer-audit", "kv-audit")
#: after so many unexplained crashes in a row, a group is in safe mode
SAFE_MODE_CRASHES = 3
#: The failure of an epoch that has served for this long is unrelated to earlier failures.
UNRELATED_AFTER_S = 600.0

_CULPRIT = re.compile(r"(?:node \d+[^:]*: )?the feature ([a-z-]+) has failed: ")
#: in the errors with which gloo and NCCL report that another rank has gone
_PEER_LOSS = re.compile(
    r"by peer|Broken pipe|gloo/transport|ncclRemoteError|remote process exited|was aborted|Dist(Network|Store)Error"
)

Cause = Literal["", "flag", "operator", "self-check", "no gain", "crash", "other groups", "safe mode"]


class Switch(msgspec.Struct, frozen=True):
    """The state of one feature in one group. It lasts across epochs."""

    #: "pending": an operator has enabled the feature, which stays off until the group's next planned restart
    state: Literal["checking", "on", "off", "pending"]
    #: empty unless the feature is off
    cause: Cause = ""
    reason: str = ""
    #: the epoch that the feature has ended, or in which it is being checked
    epoch: int = -1

    @property
    def is_off(self) -> bool:
        return self.state in ("off", "pending")


PENDING = Switch("pending", "operator", "it is enabled, and starts with `ctl restart`")


def with_culprit(cause: str, feature: str) -> str:
    """The cause of an epoch's end, which also tells remote frontends that no request is to blame."""
    return cause if culprit_in(cause) else f"the feature {feature} has failed: {cause}"


def culprit_in(cause: str) -> str | None:
    return found[1] if (found := _CULPRIT.match(cause)) else None


def is_peer_loss(error: str) -> bool:
    return _PEER_LOSS.search(error) is not None


class SwitchBoard:
    def __init__(self, is_unexplained: Callable[[Sequence[Incident]], bool]) -> None:
        """``is_unexplained``: the verdict of `blame.Judge` on a group's last crashes."""
        self._is_unexplained = is_unexplained
        #: by group: what it has reported, and what it was ordered since
        self.switches: dict[int, dict[str, Switch]] = {}
        #: the features that are off in all groups, including those that join later
        self._everywhere: dict[str, Switch] = {}
        #: by group: what it has not been told yet
        self._orders: defaultdict[int, dict[str, Switch]] = defaultdict(dict)
        #: by group: its last crashes in a row
        self._crashes: defaultdict[int, deque[Incident]] = defaultdict(lambda: deque(maxlen=SAFE_MODE_CRASHES))

    def on_ready(self, group: int, switches: Mapping[str, Switch], had_crashed: bool) -> None:
        """``had_crashed``: whether a rank of the group's previous epoch failed by itself."""
        self.switches[group] = {**switches, **self._orders[group]}
        if not had_crashed:
            self._crashes[group].clear()
        for feature, switch in self._everywhere.items():
            self._order_off(group, feature, switch)
        for feature in switches:
            self._confirm(feature)

    def on_lost(self, incident: Incident, cause: str, served_s: float) -> None:
        group = incident.group
        if served_s > UNRELATED_AFTER_S:
            self._crashes[group].clear()
        if (feature := culprit_in(cause)) is not None:
            self.switches[group][feature] = Switch("off", "crash", cause)
            self._confirm(feature)
        elif incident.verdict in (Verdict.OPEN, Verdict.REQUEST):  # a request may be cleared later
            self._crashes[group].append(incident)

    def forget(self, group: int) -> None:
        for each in (self.switches, self._orders, self._crashes):
            each.pop(group, None)

    def needs_safe_mode(self, group: int) -> bool:
        """Whether a ready group has crashed repeatedly, and neither a feature nor a request explains that."""
        crashes = self._crashes[group]
        return len(crashes) == SAFE_MODE_CRASHES and self._is_unexplained(crashes)

    def enter_safe_mode(self, group: int) -> None:
        self._crashes[group].clear()
        why = f"the group has crashed {SAFE_MODE_CRASHES} times in a row, and no request or device explains that"
        for feature in SWITCHABLE:
            self._order_off(group, feature, Switch("off", "safe mode", why))

    def disable(self, feature: str, switch: Switch) -> None:
        self._everywhere[feature] = switch
        for group in self.switches:
            self._order_off(group, feature, switch)

    def enable(self, feature: str) -> list[int]:
        """Returns the groups that need a restart for it."""
        self._everywhere.pop(feature, None)
        groups = [group for group in self.switches if feature in self.features_off(group)]
        for group in groups:
            self.switches[group][feature] = self._orders[group][feature] = PENDING
        return groups

    def features_off(self, group: int) -> frozenset[str]:
        return frozenset(feature for feature, switch in self.switches[group].items() if switch.is_off)

    def take_orders(self, group: int) -> dict[str, Switch]:
        return self._orders.pop(group, {})

    def _confirm(self, feature: str) -> None:
        crashed = [group for group, each in self.switches.items() if feature in each and each[feature].cause == "crash"]
        if len(crashed) > 1 and feature not in self._everywhere:
            why = f"it has crashed worker groups {crashed[0]} and {crashed[1]}"
            self.disable(feature, Switch("off", "other groups", why))

    def _order_off(self, group: int, feature: str, switch: Switch) -> None:
        if feature not in self.switches[group] or self.switches[group][feature].state != "off":
            self.switches[group][feature] = self._orders[group][feature] = switch
