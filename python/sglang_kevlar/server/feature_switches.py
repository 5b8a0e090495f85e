"""Runs the `SwitchBoard` in a frontend: its orders to the groups, its routes, and what operators and clients see."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import msgspec
from fastapi import FastAPI, HTTPException
from fastapi.responses import JSONResponse, Response

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.batch_limits import CLEAN_S, BatchLimit
from sglang_kevlar.core.batch_sizes import BATCH_LIMIT, BatchRules
from sglang_kevlar.core.feature_switches import KV_REUSE, SWITCHABLE, Switch, SwitchBoard
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.http_common.admin_routes import error_response
from sglang_kevlar.runtime.switch_files import SwitchFiles
from sglang_kevlar.server.plugin import Frontend, ServerPlugin
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import http_api
from sglang_kevlar.worker.messages import SwitchFeaturesReq

logger = logging.getLogger(__name__)

#: without any of these, a resumed request rounds differently in half precision
_FOR_EXACTNESS = KV_REUSE | {"forced-decode"}
_POLL_INTERVAL_S = 1.0


class SwitchesPlugin(ServerPlugin):
    def __init__(self, paths: Paths, has_doubtful_device: Callable[[str], bool] = lambda name: False) -> None:
        """``has_doubtful_device``: whether a device of the group with this name is being tested, or has failed."""
        self._paths, self._has_doubtful_device = paths, has_doubtful_device

    def attach(self, frontend: Frontend) -> None:
        dispatcher = frontend.failover.dispatcher
        self._frontend = frontend
        self._board = SwitchBoard(
            lambda crashes: dispatcher.detector.is_unexplained(crashes, dispatcher.in_flight.values())
        )
        self._hooks = _Hooks(frontend, self._board, self._paths, self._has_doubtful_device)
        frontend.failover.hooks.append(self._hooks)

    async def prepare_group(self, channel: Channel) -> None:
        self._hooks.send_orders(channel)

    def add_routes(self, app: FastAPI) -> None:
        async def switch_feature(feature: str, action: str) -> Response:
            name = feature.strip().lower().replace("_", "-")
            if name not in (*SWITCHABLE, "all") or action not in ("enable", "disable"):
                why = f"a running server can enable or disable all, or one of {', '.join(SWITCHABLE)}"
                return error_response(HTTPException(404, why))
            if not self._board.switches or not all(map(self._hooks.may_order, self._hooks.channels())):
                return error_response(HTTPException(409, "this frontend is not the primary of its worker groups"))
            restart: set[int] = set()
            for each in SWITCHABLE if name == "all" else [name]:
                if action == "enable":
                    restart.update(self._board.enable(each))
                else:
                    self._board.disable(each, Switch("off", "operator", "`ctl disable`"))
            self._hooks.send_all_orders()
            return JSONResponse({"restart": sorted(restart)})

        http_api.add_admin_route(app, "/kevlar/features/{feature}/{action}", switch_feature, methods=["POST"])

    def status(self) -> dict[str, Any]:
        rows = [
            {"group": group, "feature": feature, "state": each.state, "cause": each.cause, "reason": each.reason}
            for group, switches in sorted(self._board.switches.items())
            for feature, each in switches.items()
            if each.is_off or (each.state == "on" and feature in SWITCHABLE)
        ]
        return {"features": rows, "batch_limits": self._hooks.batch_limits()}

    def update_metrics(self) -> None:
        if self._paths.frontend != 0:
            return
        status, metrics = self.status(), self._frontend.metrics
        off = [row for row in status["features"] if row["state"] != "on"]
        metrics.conditions("feature_off", {(str(row["group"]), row["feature"], row["cause"]) for row in off})
        metrics.conditions("batch_limit", {(str(row["group"]), row["flags"]) for row in status["batch_limits"]})


class _Hooks(RequestHooks):
    def __init__(
        self, frontend: Frontend, board: SwitchBoard, paths: Paths, has_doubtful_device: Callable[[str], bool]
    ) -> None:
        self._failover, self._board, self._paths = frontend.failover, board, paths
        self._has_doubtful_device = has_doubtful_device
        self._is_float32 = str(frontend.manager.model_config.dtype) == "torch.float32"
        #: by group: its connected epoch, and when it connected
        self._epochs: dict[int, tuple[GroupLifecycle, float]] = {}
        #: by group: the features that the log has reported as off
        self._logged: dict[int, frozenset[str]] = {}
        self._poll_at = 0.0
        self._limits = frontend.failover.dispatcher.detector.limits
        #: by group: those of its last epoch, also while it is down
        self._batch_rules: dict[int, BatchRules] = {}

    def channels(self) -> list[Channel]:
        return [channel for group, channel in self._failover.groups.channels.items() if group in self._epochs]

    def may_order(self, channel: Channel) -> bool:
        return self._paths.frontend == 0 and channel.assigns_shadow()

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        if ready.init_info.switches is None:  # an external worker
            return
        switches = dict(ready.init_info.switches)
        self._epochs[ready.group] = ready.lifecycle, clock.monotonic()
        if ready.lifecycle.batch_rules is not None:
            self._batch_rules[ready.group] = ready.lifecycle.batch_rules
        kept = switches.get(BATCH_LIMIT)
        if kept is not None and kept.limit and ready.group not in self._board.switches:
            self._limits.adopt(ready.lifecycle, kept.limit, kept.is_permanent)
        self._board.on_ready(ready.group, switches, bool(ready.init_info.had_crashed))
        self._follow(ready.lifecycle)

    def on_group_lost(self, group: int, epoch: int) -> None:
        if group not in self._epochs:
            return
        (lifecycle, since), entries = self._epochs.pop(group), self._failover.journal.running_on(group, epoch)
        for entry in entries:
            self._mark_approximate(entry, lifecycle, KV_REUSE)
        incident = self._failover.dispatcher.detector.incident(group, epoch)
        self._board.on_lost(incident, lifecycle.cause, clock.monotonic() - since)
        self._follow(lifecycle)
        self.send_all_orders()  # ahead of the requests that migrate

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        attempt = request.entry.attempt
        if attempt is None or attempt.group not in self._epochs:
            return
        if request.entry.delivered:
            self._mark_approximate(request.entry, self._epochs[attempt.group][0], _FOR_EXACTNESS)
        if request.entry.strikes:
            self.send_orders(self._failover.groups.channels[attempt.group])  # ahead of the request

    async def poll(self) -> None:
        if clock.monotonic() < self._poll_at:
            return
        self._poll_at = clock.monotonic() + _POLL_INTERVAL_S
        for group in self._board.switches.keys() - {*self._failover.worker_groups.ids(), *self._epochs}:
            self._board.forget(group)
            self._logged.pop(group, None)
            self._batch_rules.pop(group, None)
            self._limits.forget(group)
        for channel in self.channels():
            group, name = channel.group, channel.place.name
            if self._paths.frontend and not channel.remote:  # the first frontend gives the orders
                self._board.switches[group] = SwitchFiles(self._paths, group).read()
            elif self.may_order(channel) and self._board.needs_safe_mode(group) and not self._has_doubtful_device(name):
                self._board.enter_safe_mode(group)
        self._board.recheck_due(clock.monotonic())
        self.send_all_orders()

    def send_all_orders(self) -> None:
        for group in self._board.switches.keys() - self._epochs.keys():
            self._order_limit(group)  # so that the status has the limit while the group restarts
        for channel in self.channels():
            if channel.lifecycle.is_up_to_date:
                self.send_orders(channel)

    def send_orders(self, channel: Channel) -> None:
        if channel.group not in self._epochs or channel.closed:
            return
        if self.may_order(channel):
            self._order_limit(channel.group)
        if (orders := self._board.take_orders(channel.group)) and self.may_order(channel):
            self._failover.groups.send(channel, SwitchFeaturesReq(switches=orders))
        if self._follow(channel.lifecycle):
            self._failover.groups.notify_hooks()

    def batch_limits(self) -> list[dict[str, Any]]:
        """``batch_limits`` of /kevlar/status."""
        rows = []
        for group, rules in sorted(self._batch_rules.items()):
            switch = self._board.switches[group].get(BATCH_LIMIT)
            if switch is not None and switch.limit:
                sizes = {name: size or None for name, size in msgspec.structs.asdict(switch.limit).items()}
                flags = rules.flags_for(switch.limit)
                rows.append({"group": group, **sizes, "flags": flags, "permanent": switch.is_permanent})
        return rows

    def _order_limit(self, group: int) -> None:
        """Let the group's switch follow the limit that `core.batch_limits` has decided."""
        switch, rules = self._board.switches[group].get(BATCH_LIMIT), self._batch_rules.get(group)
        if switch is None or switch.is_off or rules is None:
            self._limits.forget(group)
            return
        wanted = Switch("on", trial_prefill_tokens=self._trial_prefill_tokens(group))
        if (limit := self._limits.by_group.get(group)) is not None:
            reason = _describe_limit(limit, rules)
            wanted = msgspec.structs.replace(wanted, reason=reason, limit=limit.size, is_permanent=limit.is_permanent)
        has_limit_changed = (wanted.limit, wanted.is_permanent) != (switch.limit, switch.is_permanent)
        if has_limit_changed or wanted.trial_prefill_tokens != switch.trial_prefill_tokens:
            self._board.order(group, BATCH_LIMIT, wanted)
        if has_limit_changed and wanted.limit and self._paths.frontend == 0:
            logger.warning("Load may have caused crashes, so worker group %d runs %s.", group, wanted.reason)

    def _trial_prefill_tokens(self, group: int) -> int:
        """A suspect that fails even in the smallest chunks is no victim of its size (`core.blame`)."""
        is_in_trial = group in self._epochs and self._failover.dispatcher.trials.isolated_group == group
        return self._limits.smallest_prefill(self._epochs[group][0]) if is_in_trial else 0

    def _follow(self, lifecycle: GroupLifecycle) -> bool:
        """Note and log what is off. Returns whether that has changed."""
        group, before = lifecycle.group, lifecycle.features_off
        lifecycle.features_off = self._board.features_off(group)
        for feature in sorted(lifecycle.features_off - self._logged.get(group, frozenset())):
            switch, effect = self._board.switches[group][feature], contract.OPTIONAL.get(feature, "")
            said = "The feature %s is off in worker group %d (%s: %s). %s. See `ctl features`."
            logger.warning(said, feature, group, switch.cause, switch.reason, effect)
        self._logged[group] = lifecycle.features_off
        return lifecycle.features_off != before

    def _mark_approximate(self, entry: Entry, lifecycle: GroupLifecycle, needed: frozenset[str]) -> None:
        off = lifecycle.features_off & needed
        if off and entry.delivered and not self._is_float32 and "approximate" not in entry.marks:
            why = f"{min(off)} is off in worker group {lifecycle.group}, and recomputed KV rounds differently"
            self._failover.events.approximate(entry.rid, why, first=True)
            self._failover.journal.add_mark(entry, "approximate", why)


def _describe_limit(limit: BatchLimit, rules: BatchRules) -> str:
    until = f"until `ctl disable {BATCH_LIMIT}`" if limit.is_permanent else f"for {CLEAN_S / 60:g} minutes"
    return f"at most {limit.size}, {until}; to keep that, start with {rules.flags_for(limit.size)}"
