"""Runs the `DevicePool` in the first frontend of a launch, and serves its routes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import msgspec
from fastapi import FastAPI, HTTPException
from fastapi.responses import JSONResponse, Response

from sglang_kevlar.config.files import read_json_if_exists, write_atomically
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.group_lifecycle import HOLDING_DRAIN_OWNERS, GroupLifecycle
from sglang_kevlar.devices.pool import DevicePool, ServerState, indispensable
from sglang_kevlar.devices.protocol import BUSY_INTERVAL_S, HostReport, Orders
from sglang_kevlar.http_common.admin_routes import error_response
from sglang_kevlar.observability.rare_log import RareLog
from sglang_kevlar.server.plugin import Frontend, ServerPlugin, StartupWatch
from sglang_kevlar.upstream.adapter import http_api

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

    from sglang_kevlar.weights.server_plugin import WeightsPlugin

logger = logging.getLogger(__name__)

MAX_REASON_LENGTH = 200
_IN_PROCESS_GROUP = "a layout never changes under a trainer's process group"
_ONLY_IN_MEMORY = "the current weights are not on disk, and only a group with the same layout can copy them"


class DevicesPlugin(ServerPlugin):
    def __init__(self, plan: LaunchPlan, paths: Paths, weights: WeightsPlugin | None) -> None:
        self._paths, self._weights = paths, weights
        has_hosts = plan.devices is not None or plan.kevlar.listen is not None
        self.is_active = has_hosts and plan.kevlar.device_failover == "on" and paths.frontend == 0
        self._pool = DevicePool(plan.kevlar, plan.layout)
        self._local_orders: Orders | None = None
        #: the ids of the groups that this plugin has drained, by name
        self._drained: dict[str, int] = {}
        self._log = RareLog(logger)

    def on_remote_report(self, payload: bytes) -> bytes:
        orders = Orders()
        try:
            orders = self._pool.on_report(msgspec.json.decode(payload, type=HostReport), clock.monotonic())
        except Exception:
            self._log("report", "A host's report on its devices was ignored", exc_info=True)
        return msgspec.json.encode(orders)

    def startup_watch(self, server_args: ServerArgs) -> StartupWatch | None:
        return _UntilFirstGroup(lambda: self._step(ServerState())) if self.is_active else None

    def attach(self, frontend: Frontend) -> None:
        self._frontend = frontend

    async def start(self) -> None:
        if self.is_active:
            self._frontend.failover.spawn(self._run())

    async def _run(self) -> None:
        while not self._frontend.manager.gracefully_exit:
            self._step(self._server_state())
            with contextlib.suppress(HTTPException):  # the group has left, or a rolling update has just begun
                await self._follow_drains()
            await asyncio.sleep(BUSY_INTERVAL_S)

    def _step(self, server: ServerState) -> None:
        try:
            now, report = clock.monotonic(), read_json_if_exists(self._paths.device_report, HostReport)
            if report is not None:
                self._pool.on_report(report, now)
            self._pool.step(server, now)
            if report is not None and (orders := self._pool.on_report(report, now)) != self._local_orders:
                write_atomically(self._paths.device_orders, msgspec.json.encode(orders))
                self._local_orders = orders
        except Exception:
            self._log("step", "Device failover has failed; worker groups stay on their devices", exc_info=True)

    def _server_state(self) -> ServerState:
        frontend, why_fixed, why_no_restarts = self._frontend, "", ""
        groups = {channel.place.name: channel.lifecycle for channel in frontend.failover.groups.channels.values()}
        available = {name for name, each in groups.items() if _could_take_over(each)}
        if not frontend.control.is_idle():
            why_no_restarts = "generation is paused, or an admin call is in progress"
        if self._weights is not None:
            admin = self._weights.admin
            if len(admin.control.update_groups) or admin.process_groups.has_any():
                why_fixed = why_no_restarts = _IN_PROCESS_GROUP
            elif admin.changes.not_replayable is not None:
                why_fixed, available = _ONLY_IN_MEMORY, {name for name in available if groups[name].reduced is None}
                why_no_restarts = why_no_restarts or ("" if available else _ONLY_IN_MEMORY)
        busy = {name for name, group in self._drained.items() if self._has_requests(group)}
        names = {lifecycle: name for name, lifecycle in groups.items()}
        serving = frontend.failover.groups.router.groups.values()
        loads = {names[load.lifecycle]: load for load in serving if load.lifecycle in names}
        held = self._held_groups()
        return ServerState(groups.keys(), available, busy, why_fixed, why_no_restarts, indispensable(loads), held)

    def _held_groups(self) -> set[str]:
        groups = self._frontend.groups
        ids = {known.id for known in groups.all_known() if HOLDING_DRAIN_OWNERS.intersection(known.drains)}
        return {group["name"] for group in groups.snapshot() if group["id"] in ids} if ids else set()

    def _has_requests(self, group: int) -> bool:
        groups = self._frontend.failover.groups
        load = groups.channels[group].load() if group in groups.channels else None  # has other frontends' too
        return bool(groups.router.requests_on(group) or (load is not None and load.num_running_reqs))

    async def _follow_drains(self) -> None:
        manager, wanted = self._frontend.manager, {drain.group_name: drain for drain in self._pool.drains.values()}
        self._drained = {name: group for name, group in self._drained.items() if name in wanted}
        for known in list(self._frontend.groups.all_known()):  # also the drains of an earlier frontend
            if "device" in known.drains and known.id not in self._drained.values():
                await manager.undrain_group(known.id, "device")
        for channel in list(self._frontend.failover.groups.channels.values()):
            drain = wanted.get(channel.place.name)
            if drain is not None and "device" not in channel.lifecycle.known.drains:
                self._drained[drain.group_name] = channel.group
                await manager.drain_group(channel.group, drain.grace_s, "device")

    def check_restart(self, group: int) -> None:
        channel = self._frontend.failover.groups.channels.get(group)
        if channel is not None and (why := self._pool.why_no_restart(channel.place.name)):
            raise HTTPException(409, f"worker group {group} would not start again, because {why}")

    def add_routes(self, app: FastAPI) -> None:
        async def quarantine(device: str, reason: str = "") -> Response:
            why = " ".join(reason.split())[:MAX_REASON_LENGTH] or "ordered by an operator"
            return self._respond("devices", lambda now: self._pool.command(device, why, now))

        async def release(device: str) -> Response:
            return self._respond("devices", lambda now: self._pool.command(device, "", now))

        async def restore() -> Response:
            return self._respond("groups", self._pool.restore)

        http_api.add_admin_route(app, "/kevlar/devices/restore", restore, methods=["POST"])
        for act in (quarantine, release):
            http_api.add_admin_route(app, f"/kevlar/devices/{{device:path}}/{act.__name__}", act, methods=["POST"])

    def _respond(self, field: str, act: Callable[[float], Sequence[str]]) -> Response:
        if not self.is_active:
            return error_response(HTTPException(409, "this server has no GPUs, or runs with --device-failover off"))
        try:
            return JSONResponse({field: act(clock.monotonic())}, HTTPStatus.ACCEPTED)
        except (LookupError, ValueError) as error:
            return error_response(HTTPException(404 if isinstance(error, LookupError) else 409, str(error)))

    def status(self) -> dict[str, Any]:
        return self._pool.inventory.status(clock.monotonic())

    def has_doubtful_device(self, group_name: str) -> bool:
        return any(each["group"] == group_name and each["state"] != "healthy" for each in self.status()["devices"])

    def update_metrics(self) -> None:
        status = self.status()
        devices = {(d["host"], str(d["index"]), d["uuid"]) for d in status["devices"] if d["state"] == "quarantined"}
        groups = {(each["group"], each["layout"] or "none") for each in status["layouts"] if each["displaced"]}
        self._frontend.metrics.conditions("device_quarantined", devices)
        self._frontend.metrics.conditions("group_displaced", groups)


def _could_take_over(group: GroupLifecycle) -> bool:
    """A suspect group may be hung. A standby counts, because it serves as soon as another group is drained."""
    return group.is_up_to_date and not (group.is_cordoned or group.suspicions or group.is_slow)


class _UntilFirstGroup:
    """Keeps the pool running while the frontend waits for a first group, which may have a dead device."""

    def __init__(self, step: Callable[[], None]) -> None:
        self._step = step
        self._due = 0.0

    def poll(self, timeout_s: float) -> Mapping[str, Any] | None:
        time.sleep(timeout_s)
        if clock.monotonic() >= self._due:
            self._due = clock.monotonic() + BUSY_INTERVAL_S
            self._step()
        return None

    def close(self) -> None:
        pass
