"""Which optional features are off in which worker group, and why. Nothing here does I/O.

A group switches off a feature that fails its self-check or crashes a rank (`worker.switches`). `SwitchBoard` decides
what only a frontend can know: that a second group has confirmed a crash, or that no request explains a group's crashes.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Literal

import msgspec

from sglang_kevlar.core.batch_sizes import BATCH_LIMIT, BatchSize
from sglang_kevlar.core.evidence import BlameVerdict, Incident
from sglang_kevlar.core.recovery import RESET

#: the features with which a resumed request reuses KV
KV_REUSE = frozenset({"kv-replication", "kv-promotion", "persistent-kv"})
#: the features that the self-check covers, and that safe mode switches off
SELF_CHECKED = (
    *sorted(KV_REUSE),
    *("kv-copy-kernel", "forced-decode", "sampling-guard", "sampling-kernel", "known-answer-audit", "kv-audit"),
)
#: Those of `upstream.contract.OPTIONAL` that can be switched while the server runs. Safe mode leaves the reset on,
#: because a second unexplained crash is followed by new processes anyway.
SWITCHABLE = (*SELF_CHECKED, BATCH_LIMIT, RESET)
#: after so many unexplained crashes in a row, a group is in safe mode
SAFE_MODE_CRASHES = 3
#: The failure of an epoch that has served for this long is unrelated to earlier failures.
UNRELATED_AFTER_S = 600.0

#: A feature that crashes have switched off is checked again after this long, and after twice as long each further time.
RECHECK_AFTER_S = 3600.0

Cause = Literal["", "flag", "operator", "self-check", "inconclusive", "no gain", "crash", "other groups", "safe mode"]
#: These causes rest on where a traceback ended, or on no evidence about the feature at all.
_WEAK_CAUSES = ("crash", "other groups", "safe mode")


class Switch(msgspec.Struct, frozen=True):
    """The state of one feature in one group. It lasts across epochs."""

    #: "pending": the feature is to be checked again, and stays off until the group's next planned restart
    state: Literal["checking", "on", "off", "pending"]
    #: empty unless the feature is off
    cause: Cause = ""
    reason: str = ""
    #: the epoch that the feature has ended, or in which it is being checked
    epoch: int = -1
    #: whether an operator has enabled the feature since it was last off, so that it needs no proof
    is_enabled_by_operator: bool = False
    #: of `BATCH_LIMIT`: the limit that the group keeps, and whether only an operator lifts it
    limit: BatchSize = BatchSize()
    is_permanent: bool = False
    #: of `BATCH_LIMIT`: the chunk size while a suspect is tried alone on the group; 0 at all other times
    trial_prefill_tokens: int = 0

    @property
    def limit_in_force(self) -> BatchSize:
        return self.limit.strictest(BatchSize(prefill_tokens=self.trial_prefill_tokens))

    @property
    def is_off(self) -> bool:
        return self.state in ("off", "pending")


PENDING = Switch("pending", "operator", "it is enabled, and starts with `ctl restart`")
#: The optional feature of `weights.daemons`.
WEIGHT_DAEMONS = "weight-daemons"
#: for the reset and the weight cache daemons of a group in which an audit has found corruption: it needs new processes
DISTRUSTED = Switch("checking", reason="an audit has found corruption")


class SwitchBoard:
    def __init__(self, is_unexplained: Callable[[Sequence[Incident]], bool]) -> None:
        """``is_unexplained``: the verdict of `blame.PoisonDetector` on a group's last crashes."""
        self._is_unexplained = is_unexplained
        #: by group: what it has reported, and what it was ordered since
        self.switches: dict[int, dict[str, Switch]] = {}
        #: the features that are off in all groups, including those that join later
        self._everywhere: dict[str, Switch] = {}
        #: by group: what it has not been told yet
        self._orders: defaultdict[int, dict[str, Switch]] = defaultdict(dict)
        #: by group: its last crashes in a row
        self._crashes: defaultdict[int, deque[Incident]] = defaultdict(lambda: deque(maxlen=SAFE_MODE_CRASHES))
        #: by feature: since when it is off for a weak cause in any group, and how often it was checked again before
        self._off_since: dict[str, float] = {}
        self._rechecks: Counter[str] = Counter()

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
        diagnosis = incident.facts.diagnosis
        if served_s > UNRELATED_AFTER_S:
            self._crashes[group].clear()
        if diagnosis is not None and (feature := diagnosis.feature):
            self.switches[group][feature] = Switch("off", "crash", cause)
            self._confirm(feature)
        elif incident.verdict in (
            BlameVerdict.OPEN,
            BlameVerdict.REPLICA,
            BlameVerdict.REQUEST,
            BlameVerdict.LOAD,
        ):  # it may be revised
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
        why = f"the group has crashed {SAFE_MODE_CRASHES} times in a row, and no request, device or load explains that"
        for feature in SELF_CHECKED:
            self._order_off(group, feature, Switch("off", "safe mode", why))

    def recheck_due(self, now: float) -> None:
        """Let each group check the features again that have been off on weak evidence for long enough.

        That waits for the group's next planned restart, because a self-check would delay the recovery from a crash.
        """
        weak = [
            (group, feature, switch)
            for group, switches in self.switches.items()
            for feature, switch in switches.items()
            if switch.state == "off" and switch.cause in _WEAK_CAUSES
        ]
        self._off_since = {feature: self._off_since.get(feature, now) for _, feature, _ in weak}
        due = {
            feature
            for feature, since in self._off_since.items()
            if now - since >= RECHECK_AFTER_S * 2 ** self._rechecks[feature]
        }
        self._rechecks.update(due)
        for group, feature, switch in (each for each in weak if each[1] in due):
            if feature in self._everywhere and self._everywhere[feature].cause in _WEAK_CAUSES:
                del self._everywhere[feature]
            reason = f"it is checked again at the next `ctl restart`; {switch.reason}"
            self.order(group, feature, Switch("pending", switch.cause, reason))

    def disable(self, feature: str, switch: Switch) -> None:
        self._everywhere[feature] = switch
        for group in self.switches:
            self._order_off(group, feature, switch)

    def enable(self, feature: str) -> list[int]:
        """Returns the groups that need a restart for it."""
        self._everywhere.pop(feature, None)
        groups = [group for group in self.switches if feature in self.features_off(group)]
        needs_restart = feature in SELF_CHECKED
        for group in groups:
            self.order(group, feature, PENDING if needs_restart else Switch("on"))
        return groups if needs_restart else []

    def order(self, group: int, feature: str, switch: Switch) -> None:
        self.switches[group][feature] = switch
        self._orders[group][feature] = switch

    def features_off(self, group: int) -> frozenset[str]:
        return frozenset(feature for feature, switch in self.switches[group].items() if switch.is_off)

    def take_orders(self, group: int) -> dict[str, Switch]:
        return self._orders.pop(group, {})

    def _confirm(self, feature: str) -> None:
        switches = ((group, each[feature]) for group, each in self.switches.items() if feature in each)
        crashed = [group for group, switch in switches if (switch.state, switch.cause) == ("off", "crash")]
        if len(crashed) > 1 and feature not in self._everywhere:
            why = f"it has crashed worker groups {crashed[0]} and {crashed[1]}"
            self.disable(feature, Switch("off", "other groups", why))

    def _order_off(self, group: int, feature: str, switch: Switch) -> None:
        before = self.switches[group].get(feature)
        # An order that is meant to last replaces a switch that would be checked again.
        if before is None or before.state != "off" or (before.cause in _WEAK_CAUSES and switch.cause == "operator"):
            self.order(group, feature, switch)
