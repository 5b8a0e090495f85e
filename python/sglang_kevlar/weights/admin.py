"""The frontend's state of weights and adapters, and the admin actions that change it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext

from fastapi import HTTPException
from sglang.srt.managers.io_struct import (
    LoadLoRAAdapterReqInput,
    UnloadLoRAAdapterReqInput,
    UpdateWeightFromDiskReqInput,
)
from sglang.srt.managers.tokenizer_manager import TokenizerManager
from sglang.srt.runtime_context import get_lora

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.weight_labels import has_named_weights
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.server.plugin import Frontend
from sglang_kevlar.upstream import hub, model_files
from sglang_kevlar.weights import control_guards
from sglang_kevlar.weights.control_replay import ReplayingControlRequests
from sglang_kevlar.weights.rolling_state import RollingState
from sglang_kevlar.weights.rolling_update import RollingUpdater, WeightFrontends
from sglang_kevlar.weights.trainer_groups import ProcessGroups
from sglang_kevlar.weights.update_log import UpdateLog
from sglang_kevlar.weights.version_gate import PolicyVersions


class _GroupChanges(RequestHooks):
    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change

    def on_groups_changed(self) -> None:
        self._on_change()


class WeightsAdmin:
    """Call its methods on the event loop's thread only."""

    def __init__(
        self, plan: LaunchPlan, paths: Paths, frontend: Frontend, control: ReplayingControlRequests, changes: UpdateLog
    ) -> None:
        """``control`` sends updates to the groups, and records them in ``changes``."""
        args = plan.kevlar
        self.plan, self.paths = plan, paths
        self.manager = frontend.manager
        self.control = control
        self.changes = changes
        self.count_ranks = frontend.count_ranks
        self._failover = frontend.failover
        self._groups = frontend.groups
        self._local_groups = frontend.local_groups
        self.process_groups = ProcessGroups(paths, args.control_timeout)
        #: the label of the weights for new requests, and the one that clients see (`_follow_groups`)
        self._label: str = self.manager.config_value("weight_version")
        self._shown_label = self._label
        #: those of the external workers that have served last
        self._last_labels: set[str] = set()
        self._failover.hooks.append(_GroupChanges(self._follow_groups))
        self.policy_versions = PolicyVersions(self._label, paths.versions, paths.frontend == 0, args.hold_queue, self)
        #: held during an update that the frontend begins and ends on behalf of a trainer (`weights.control_calls`)
        self.implicit_update_lock = asyncio.Lock()
        #: None if this is the only frontend of its launch
        self.others: WeightFrontends | None = None
        self.rolling: RollingState = self._rolling_weights()
        control.on_rollback = self._on_rollback
        control.suspend_update_lock = self._suspend_update_locks

    @asynccontextmanager
    async def _suspend_update_locks(self) -> AsyncIterator[None]:
        """Let all frontends serve. Afterwards the followers hold requests first, as when the update began."""
        followers = nullcontext() if self.others is None else self.others.followers_released("weight update")
        async with self.manager.model_update_lock.suspended(), followers:
            yield

    def _on_rollback(self) -> None:
        self.name_weights()
        if self.others is not None:
            self._failover.spawn(self._tell_others(self.others))

    @staticmethod
    async def _tell_others(others: WeightFrontends) -> None:
        await others.have_all_catch_up()

    def _rolling_weights(self) -> RollingUpdater:
        timeout = self.plan.kevlar.control_timeout
        return RollingUpdater(
            self._failover, self._groups, self.control, self.changes, timeout, self.name_weights, self.others
        )

    def share_with(self, others: WeightFrontends, follower: RollingState | None) -> None:
        """Coordinate all updates with the other frontends of this launch. Call this before the frontend starts.

        ``follower`` tracks the rolling updates of the first frontend, and is None in that frontend.
        """
        self.others = others
        self.rolling = follower or self._rolling_weights()

    def count_groups(self) -> int:
        """All worker groups, including lost ones."""
        return len(self._groups.ids())

    def count_up_to_date(self) -> int:
        return sum(channel.lifecycle.is_up_to_date for channel in self._failover.groups.channels.values())

    @property
    def all_groups_are_local(self) -> bool:
        return all(source is self._local_groups or not source.table.groups for source in self._groups.sources)

    async def take_over_changes(self) -> None:
        """Adopt the weight version and the adapters from the updates that another frontend has made.

        The groups already have these updates, but this tokenizer manager does not know about them yet.
        """
        self.name_weights()
        registry = self.manager.lora_registry
        wanted = {ref.lora_name: ref for ref in get_lora().lora_paths or ()}
        for change in self.changes.adapters:
            wanted.pop(change.lora_name, None)
            if not isinstance(change, UnloadLoRAAdapterReqInput):
                wanted[change.lora_name] = change.to_ref()
        for name, ref in registry.get_all_adapters().items():
            if name not in wanted or wanted[name].lora_id != ref.lora_id:
                await registry.unregister(name)
        for name in wanted.keys() - registry.get_all_adapters().keys():
            await registry.register(wanted[name])
            self.manager.lora_ref_cache[name] = wanted[name]

    def name_weights(self) -> None:
        """Tell the tokenizer manager which weights new requests use."""
        if (weights := self.changes.weights) is not None:
            self.manager._update_model_path_info(weights.model_path, weights.load_format)
        self.set_weight_version(self.changes.label)
        if self.manager.mm_processor is not None:
            self.manager.mm_processor.clear_preprocess_cache()

    def set_weight_version(self, weight_version: str | None) -> None:
        if weight_version is not None:
            self._label = weight_version
            self._show(self._replaced_label() or weight_version)

    def label_of(self, group: GroupLifecycle) -> str:
        return group.identity.label or self.rolling.version_of(group.weights) or self._label

    def weights_id(self) -> str:
        """See `WEIGHTS_ID_FIELD`. It stays while no replica is up, because siblings lend only equal weights."""
        named = WeightsIdentity(self.changes.content, fingerprint=self.changes.fingerprint)
        lifecycles = (channel.lifecycle for channel in self._failover.groups.channels.values())
        all_have_them = all(has_named_weights(each.identity, named) for each in lifecycles if each.is_up_to_date)
        return named.fingerprint if all_have_them and self.changes.are_weights_from_files else ""

    def labels_for_new_requests(self) -> set[str]:
        """Those of the serving groups. While none serves, the last ones, so that requests are held as without a
        constraint."""
        if serving := self._failover.groups.router.with_weights(self._failover.journal.weights):
            return {self.label_of(load.lifecycle) for load in serving.values()}
        return {self._shown_label, *self._last_labels}

    def _follow_groups(self) -> None:
        """A group's label may have changed. While no group serves, clients see the last label."""
        if serving := self._failover.groups.router.groups.values():
            unsupervised = (load.lifecycle for load in serving if not load.lifecycle.known.is_supervised)
            self._last_labels = {each.identity.label for each in unsupervised} - {""}
        label = self._replaced_label() or self._label
        if label != self._shown_label and self.count_up_to_date():
            self._show(label)

    def _replaced_label(self) -> str:
        """If no group has the weights for new requests, the label of those that serve instead. Otherwise empty."""
        groups, name = self._failover.groups, self._failover.journal.weights
        if not groups.replaced_labels:
            return ""
        lifecycles = (channel.lifecycle for channel in groups.channels.values())
        serving = [each for each in lifecycles if each.is_up_to_date and each.weights == name]
        return serving[0].identity.label if serving and all(each.has_replaced_weights for each in serving) else ""

    def _show(self, label: str) -> None:
        if label != self._shown_label:
            self._shown_label = label
            TokenizerManager._update_weight_version_if_provided(self.manager, label)
        self.policy_versions.publish(label)

    async def resolve_name(self, request: object) -> None:
        """Note what the path in a request stands for now: a commit on the Hub, or a folder with a certain tokenizer."""
        if isinstance(request, UpdateWeightFromDiskReqInput):
            self.changes.expect(request, await asyncio.to_thread(model_files.files_digest, request.model_path))
            name, revision = request.model_path, self.manager.server_args.revision
        elif isinstance(request, LoadLoRAAdapterReqInput):
            name, revision = request.lora_path, None
        else:
            return
        if hub.is_name(name) and not self.plan.kevlar.only_routes:
            await asyncio.to_thread(hub.resolve_for_call, request, name, revision)

    async def load_from_disk(self, obj: UpdateWeightFromDiskReqInput) -> tuple[bool, str, int]:
        """Load weights into all groups at once. The caller holds the update lock."""
        replies = await self.control.update_weights_from_disk(obj)
        success = all(reply.success for reply in replies)
        if success:
            self.manager._update_model_path_info(obj.model_path, obj.load_format)
        message = " | ".join(dict.fromkeys(reply.message for reply in replies))
        return success, message, sum(reply.num_paused_requests for reply in replies)

    async def roll_weights(self, request: UpdateWeightFromDiskReqInput, grace: float) -> None:
        """Start a rolling update from disk. Raises the errors of `RollingUpdater.start`."""
        self.manager.auto_create_handle_loop()
        control_guards.refuse_writing(request)
        await self.resolve_name(request)
        assert isinstance(self.rolling, RollingUpdater), "only the first frontend runs rolling updates"
        if self.others is not None and self.others.changing:
            raise HTTPException(409, "another weight update is in progress")
        if self.manager.is_pause:
            raise HTTPException(
                409, "generation is paused, so requests would not finish: call /continue_generation first"
            )
        if request.load_format is None:
            request.load_format = self.manager.config_value("load_format")
        if (reason := await control_guards.why_not_loadable(request)) is not None:
            raise HTTPException(400, reason)
        self.rolling.start(request, self._label, grace)
