"""The frontend's admin operations: report status, and drain, restart or probe worker groups."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import uuid
from collections.abc import Sequence
from typing import Any

from fastapi import HTTPException
from sglang.srt.managers.io_struct import (
    ConfigureLoggingReq,
    EmbeddingReqInput,
    GenerateReqInput,
    PauseGenerationReqInput,
)

from sglang_kevlar.core.group_lifecycle import DrainOwner, GroupLifecycle
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.http_common.group_admin import GroupAdmin
from sglang_kevlar.pod_protocol.request_report import FrontendRequests
from sglang_kevlar.runtime.monitor.local_groups import LocalGroups
from sglang_kevlar.runtime.processes import full_disks
from sglang_kevlar.server.endpoints import first_success
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.fan_out import RefusedCallError
from sglang_kevlar.server.plugin import OtherFrontends, Rollout, ServerPlugin
from sglang_kevlar.server.saved_drains import SavedDrains
from sglang_kevlar.upstream import hub
from sglang_kevlar.upstream.adapter import frontend_api
from sglang_kevlar.worker.messages import HEALTH_PROBE_PREFIX

#: the group that a health probe must go to, or None to let the router choose
probed_group: contextvars.ContextVar[int | None] = contextvars.ContextVar("probed_group", default=None)


class AdminMixin(frontend_api.TokenizerManager):
    """The admin methods of `KevlarTokenizerManager`."""

    plugins: Sequence[ServerPlugin]
    groups: WorkerGroups
    failover: SglangFailover
    admin: GroupAdmin
    others: OtherFrontends | None
    rolling: Rollout
    saved_drains: SavedDrains
    _local_groups: LocalGroups

    def kevlar_history(self, instance: str | None, after: int) -> dict[str, Any]:
        """The JSON of GET /kevlar/history."""
        return self.history.json(instance, after)

    def kevlar_status(self) -> dict[str, Any]:
        """The JSON of GET /kevlar/status."""
        status = self.admin.status()
        status |= {"upstream": self.plan.upstream, "full_disks": self._full_disks()}
        status["commits"] = hub.commits()
        for group in status["groups"]:
            lifecycle = self.admin.known(group["id"]).lifecycle
            # Until a group is up to date, it may have any weights, so none are shown.
            group["weight_version"] = self._weight_version(lifecycle) if lifecycle.is_up_to_date else None
            group["queued"] = self._queued(group["id"])
        for plugin in self.plugins:
            status.update(plugin.status())
        return status

    def _full_disks(self) -> list[str]:
        has_to_start = any(not known.lifecycle.is_ready for known in self._local_groups.table.groups.values())
        ranks = self.plan.tp_size * self.plan.pp_size if has_to_start else 0
        return full_disks.find_for_start(self.paths.run_dir, ranks)

    def _weight_version(self, lifecycle: GroupLifecycle) -> Any:
        version = lifecycle.identity.label or self.rolling.version_of(lifecycle.weights)
        return version or self.config_value("weight_version")

    def _queued(self, group: int) -> int:
        load = self.load_snapshot_reader.read(group)
        return 0 if load is None else load.num_waiting_reqs

    def serves(self) -> bool:
        """Whether any group currently accepts requests."""
        return self.failover.groups.router.any_serves()

    async def drain_group(self, group: int, grace: float, owner: DrainOwner = "operator") -> None:
        """`GroupAdmin.drain`, in all frontends of the launch. So are the next two methods."""
        self.rolling.refuse_if_in_progress()
        self.admin.drain(group, grace, owner)
        self.saved_drains.save()
        if self.others is not None:
            await self.others.too("drain_group", group, grace, owner)

    async def undrain_group(self, group: int, owner: DrainOwner = "operator") -> None:
        self.admin.drain(group, None, owner)
        self.saved_drains.save()
        if self.others is not None:
            await self.others.too("undrain_group", group, owner)

    async def restart_group(self, group: int, owner: DrainOwner = "operator") -> None:
        self.rolling.refuse_if_in_progress()
        epoch = self.admin.epoch_to_restart(group)
        for plugin in self.plugins:
            plugin.check_restart(group)
        if self.others is not None:
            # The other frontends must learn the cause before they see the group exit.
            await self.others.too("end_for_operator", group, epoch, owner)
        await self.end_for_operator(group, epoch, owner)

    async def end_for_operator(self, group: int, epoch: int, owner: DrainOwner) -> None:
        self.admin.restart(group, epoch, owner)
        self.saved_drains.save()

    async def name_affected_requests(self, group: int, since: float, first_block: int | None, warning: str) -> None:
        """The first frontend calls this in the others."""
        for plugin in self.plugins:
            await plugin.name_affected_requests(group, since, first_block, warning)

    async def suspend_lending(self, recalls: bool) -> None:
        """The first frontend calls this in the others."""
        for plugin in self.plugins:
            await plugin.suspend_lending(recalls)

    def requests_for_router(self) -> FrontendRequests | None:
        """Any frontend calls this in the others."""
        return next(filter(None, (plugin.requests_for_router() for plugin in self.plugins)), None)

    async def serve_as_peer(self, sibling: str) -> bool:
        if self.others is None or self.others.is_first:
            return any(plugin.serve_as_peer(sibling) for plugin in self.plugins)
        try:
            return bool(await self.others.ask_first("serve_as_peer", sibling))
        except HTTPException:  # the first frontend is restarting
            return False

    async def discard_replicated_kv(self, _: None = None) -> None:
        if self.others is not None and not self.others.is_first:
            with contextlib.suppress(HTTPException):  # the discard has failed for the same reason
                await self.others.ask_first("discard_replicated_kv", None)
        else:
            for plugin in self.plugins:
                plugin.discard_replicated_kv()

    async def pause_generation(self, obj: PauseGenerationReqInput) -> None:
        await self.failover.before_control(obj)  # a pause has no reply, and so no `GroupCommunicator`
        await super().pause_generation(obj)

    async def probe_groups(self, timeout: float) -> dict[int, bool]:
        """Whether each serving group generates. An idle group gets a one-token request; a busy group's output and steps
        are watched.

        Returns as soon as one group has produced a token (see `first_success`), or after ``timeout`` seconds.
        """
        probes = {group: self._probe(group) for group in list(self.failover.groups.router.groups)}
        return await first_success(probes, timeout)

    async def _probe(self, group: int) -> bool:
        channel = self.failover.groups.channels[group]
        before = channel.received
        steps_before = channel.step_counters()
        while channel.received == before:
            load = self.failover.groups.router.groups.get(group)
            if load is None:
                return False
            if load.requests == 0 and channel.reports_progress and self._queued(group) and not self.is_pause:
                return True  # a probe would yield to the requests of other frontends; heartbeats show a hang
            if load.requests == 0 or not channel.reports_progress:
                await self._generate_one(group)
            elif channel.step_counters() != steps_before and not channel.lifecycle.suspicions:
                return True  # a response that is not streamed reports rarely, or only at its end
            else:
                await asyncio.sleep(0.01)
        return True

    async def _generate_one(self, group: int) -> None:
        # SGLang's health-check id is not used, because a busy scheduler ignores such requests.
        rid = f"{HEALTH_PROBE_PREFIX}{uuid.uuid4().hex}"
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
