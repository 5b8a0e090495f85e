"""The frontend's admin operations: report status, and drain, restart or probe worker groups."""

from __future__ import annotations

import asyncio
import contextvars
import time
import uuid
from collections.abc import Sequence
from typing import Any

import fastapi
from sglang.srt.managers.io_struct import (
    ConfigureLoggingReq,
    EmbeddingReqInput,
    GenerateReqInput,
)

from sglang_kevlar.core.group_lifecycle import GroupLifecycle, KnownGroup
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.runtime.processes import full_disks
from sglang_kevlar.server.endpoints import first_success
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.fan_out import RefusedCallError
from sglang_kevlar.server.plugin import Rollout, ServerPlugin, Siblings
from sglang_kevlar.upstream.adapter import frontend_api
from sglang_kevlar.version import __version__

#: the group that a health probe must go to, or None to let the router choose
probed_group: contextvars.ContextVar[int | None] = contextvars.ContextVar("probed_group", default=None)


class AdminMixin(frontend_api.TokenizerManager):
    """The admin methods of `KevlarTokenizerManager`."""

    plugins: Sequence[ServerPlugin]
    groups: WorkerGroups
    failover: SglangFailover
    others: Siblings | None
    rolling: Rollout

    def kevlar_history(self, instance: str | None, after: int) -> dict[str, Any]:
        """The JSON of GET /kevlar/history."""
        return self.history.json(instance, after)

    def kevlar_status(self) -> dict[str, Any]:
        """The JSON of GET /kevlar/status."""
        groups = self.groups.snapshot()
        running = self.failover.dispatcher.running()
        for group in groups:
            known = self.groups.known(group["id"])
            assert known is not None
            # Until a group is up to date, it may have any weights, so none are shown.
            group["weight_version"] = self._weight_version(known.lifecycle) if known.lifecycle.is_up_to_date else None
            group["running"] = running[group["id"]]
            group["queued"] = self._queued(group["id"])
            group["work"] = self.failover.groups.router.roles.get(group["id"]) or known.half or None
            group["grace_left_s"] = known.moves_in(time.monotonic())
            group["moves_in_s"] = group["grace_left_s"]  # the former name
            outage = self.failover.outages.last.get(group["id"])
            group["last_outage"] = None if outage is None else outage.rounded()
        status = {
            "version": __version__,
            "upstream": self.plan.upstream,
            "uptime_s": round(time.monotonic() - self.started_at, 3),
            "held": len(self.failover.dispatcher.hold),
            "groups": groups,
            "full_disks": full_disks.find(self.paths.run_dir),
            "weights": None,
            "published": None,
            "kept": None,
            "frontends": [],
            "failovers": self.failover.events.history(),
            "standstills": self.failover.outputs.stalls.record.status(),
            "unprotected": None,
            "hand_overs": None,
        }
        for plugin in self.plugins:  # the empty fields above belong to features, and exist without them too
            status.update(plugin.status())
        return status

    def _weight_version(self, lifecycle: GroupLifecycle) -> Any:
        return self.rolling.version_of(lifecycle.weights) or self.config_value("weight_version")

    def _queued(self, group: int) -> int:
        load = self.load_snapshot_reader.read(group)
        return 0 if load is None else load.num_waiting_reqs

    def load(self, group: int) -> int:
        """The number of requests in flight on the group."""
        known = self.failover.groups.router.groups.get(group)
        return 0 if known is None else known.requests

    def serves(self) -> bool:
        """Whether any group currently accepts requests."""
        return self.failover.groups.router.any_serves()

    async def drain_group(self, group: int, grace: float) -> None:
        """Stop routing requests to this group, and migrate its running requests after ``grace`` seconds.

        The drain persists across restarts of the group. A later call replaces the deadline. Raises HTTPException, as
        `undrain_group` and `restart_group` do.
        """
        self.rolling.refuse_if_in_progress()
        self._known(group).moves_at = time.monotonic() + grace
        self.failover.route()
        if self.others is not None:
            await self.others.too("drain_group", group, grace)

    async def undrain_group(self, group: int) -> None:
        self._known(group).moves_at = None
        self.failover.route()
        if self.others is not None:
            await self.others.too("undrain_group", group)

    async def restart_group(self, group: int) -> None:
        """Migrate the group's requests and restart it, even if it hangs during startup."""
        self.rolling.refuse_if_in_progress()
        lifecycle = self._known(group).lifecycle
        if lifecycle.is_over:
            raise fastapi.HTTPException(409, f"group {group} starts again by itself (down: {lifecycle.cause})")
        if self.others is not None:
            # The other frontends must learn the cause before they see the group exit.
            await self.others.too("end_for_operator", group, lifecycle.epoch)
        await self.end_for_operator(group, lifecycle.epoch)

    async def end_for_operator(self, group: int, epoch: int) -> None:
        self._known(group).moves_at = None
        self.groups.kill(group, epoch, "restart asked for by an operator", planned=True)

    def _known(self, group: int) -> KnownGroup:
        if (known := self.groups.known(group)) is None:
            there = ", ".join(map(str, self.groups.ids())) or "none"
            raise fastapi.HTTPException(404, f"there is no worker group {group}; there are {there}")
        return known

    async def probe_groups(self, timeout: float) -> dict[int, bool]:
        """Whether each serving group generates. An idle group gets a one-token request; a busy group's output is
        watched.

        Returns as soon as one group has produced a token (see `first_success`), or after ``timeout`` seconds.
        """
        probes = {group: self._probe(group) for group in list(self.failover.groups.router.groups)}
        return await first_success(probes, timeout)

    async def _probe(self, group: int) -> bool:
        channel = self.failover.groups.channels[group]
        before = channel.received
        while channel.received == before:
            load = self.failover.groups.router.groups.get(group)
            if load is None:
                return False
            if load.requests == 0:
                await self._generate_one(group)
            else:
                await asyncio.sleep(0.01)
        return True

    async def _generate_one(self, group: int) -> None:
        # SGLang's health-check id is not used, because a busy scheduler ignores such requests.
        rid = f"kevlar-probe-{uuid.uuid4().hex}"
        fields: dict[str, Any] = {"rid": rid, "input_ids": [0], "log_metrics": False}
        fields["sampling_params"] = {"max_new_tokens": 1, "temperature": 0.0}
        request = GenerateReqInput(**fields) if self.is_generation else EmbeddingReqInput(**fields)
        probed_group.set(group)
        try:
            async for _ in self.generate_request(request):
                pass
        finally:
            if rid in self.rid_to_state:
                self.abort_request(rid)

    # ---- client errors that SGLang reports as 500 ----------------------------------------------------------------

    async def _execute_profile(self, req: Any) -> Any:
        """For example, stopping a profile that was not started."""
        try:
            return await super()._execute_profile(req)
        except RuntimeError as error:
            raise RefusedCallError("profile", str(error)) from error

    def configure_logging(self, obj: ConfigureLoggingReq) -> None:
        """For example, a log level that does not exist."""
        try:
            super().configure_logging(obj)
        except (TypeError, ValueError) as error:
            raise RefusedCallError("configure_logging", str(error)) from error
