"""Rolling weight update: loads new weights from disk into one group at a time while the others serve.

`weights.rolling_plan` decides the next step, and this module executes it (POST /kevlar/weights). During the update,
groups with the old and the new weights serve side by side. Each response is generated with a single set of weights.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Protocol

from fastapi import HTTPException
from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput

from sglang_kevlar.config.plan import WEIGHTS_GRACE_S
from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.weights_name import CHANGING, WeightsName
from sglang_kevlar.server.control_requests import spoiled
from sglang_kevlar.server.plugin import OtherFrontends
from sglang_kevlar.weights.control_replay import ReplayingControlRequests
from sglang_kevlar.weights.rolling_plan import (
    Done,
    InUse,
    Progress,
    Refuse,
    RollingUpdate,
    Switch,
    Take,
    Wait,
    version_of,
)
from sglang_kevlar.weights.rolling_state import RollingState
from sglang_kevlar.weights.update_log import UpdateLog

if TYPE_CHECKING:
    from sglang_kevlar.server.failover import SglangFailover

logger = logging.getLogger(__name__)

#: how often to check which requests a group still runs
POLL_INTERVAL_S = 0.05
#: how long a group may take to abort the requests that were refused
ABORT_TIMEOUT_S = 30.0


class WeightFrontends(OtherFrontends, Protocol):
    """What weight updates need from the other frontends of this launch."""

    @property
    def changing(self) -> bool:
        """Whether an update of all groups' weights is in progress."""

    async def change(self, name: str, request: Any, do: Callable[[], Awaitable[Any]]) -> Any:
        """Run the tokenizer manager's method ``name``, which is ``do`` in this process, in the first frontend."""

    def followers_released(self, name: str) -> AbstractAsyncContextManager[None]:
        """Let the other frontends serve while the `change` in progress waits for a group's restart."""

    async def call_others(self, name: str, *arguments: Any) -> dict[int, Any]:
        """Call a method in all other frontends."""

    async def have_all_catch_up(self) -> InUse:
        """Make the other frontends apply all updates. Returns their remaining use of the old weights."""


class _UpdateError(Exception):
    """The update has failed and must be rolled back. No group serves the new weights."""


class RollingUpdater(RollingState):
    """Runs at most one rolling update at a time. Call its methods on the event loop's thread only."""

    def __init__(
        self,
        failover: SglangFailover,
        groups: WorkerGroups,
        control: ReplayingControlRequests,
        changes: UpdateLog,
        timeout: float,
        name_weights: Callable[[], None],
        others: WeightFrontends | None = None,
    ) -> None:
        """``control`` sends the update to a group, and ``changes`` records it. ``timeout``: seconds to wait for a
        group. ``name_weights``: see `RollingState`. ``others``: the other frontends of this launch."""
        super().__init__(failover, name_weights)
        #: the update in progress, or else the last one
        self._update: RollingUpdate | None = None
        self._request: Any = None
        self._control = control
        self._groups = groups
        self._changes = changes
        self._timeout = timeout
        self._others = others
        #: the other frontends' use of the old weights, as last reported
        self._others_use = InUse()
        self._grace = WEIGHTS_GRACE_S
        self._began = self._ended = 0.0
        self._activity = ""
        #: how many groups were lost while they loaded the new weights
        self._lost_groups = 0
        self._failure: str | None = None
        #: the most recently used weight versions
        self._recent_versions: deque[str] = deque(maxlen=100)

    def starts_with_old(self) -> bool:
        """Whether a group that starts now should get the old weights."""
        assert self._update is not None
        return self._update.starts_with(self._serving(), self._old_requests()) == self._update.old

    def start(self, request: UpdateWeightFromDiskReqInput, version: str, grace: float) -> None:
        """Start an update and return immediately. `status` reports its progress.

        ``version`` is the current weight version, and ``grace`` is how many seconds running requests have to finish on
        it. Raises HTTPException 400 if the update is invalid, and 409 if it conflicts with the current state.
        """
        self.refuse_if_in_progress()
        channels = [self._connected.channels[group] for group in self._serving()]
        if self._control.has_pending_changes() or self._changes.update_open:
            raise HTTPException(409, "another update of weights or adapters is in progress")
        if self._changes.paused:
            raise HTTPException(
                409, "generation is paused, so requests would not finish: call /continue_generation first"
            )
        if draining := [c.group for c in self._fit() if c.lifecycle.known.drains]:
            raise HTTPException(409, f"worker group {draining[0]} is drained: undrain it first")
        if len(channels) < 2:
            serve = f"{len(channels)} worker {'group serves' if len(channels) == 1 else 'groups serve'}"
            raise HTTPException(
                409, f"{serve}, and one at a time has to be taken out of service: use /update_weights_from_disk"
            )
        self._recent_versions.append(version)
        if not request.weight_version:
            # Otherwise the status and all responses would report the old version for the new weights.
            request.weight_version = version_of(request.model_path, self._recent_versions)
        self._recent_versions.append(request.weight_version)
        self._control.check(request, channels)
        old, replayable = self._changes.content, self._changes.not_replayable is None
        self._changes.begin_rolling(request)
        new = self._changes.content
        self._update, self.old = RollingUpdate(old, new, replayable), old
        self._request, self._grace, self._failure = request, grace, None
        self._versions = {old: version, new: request.weight_version}
        self._began, self._activity, self._lost_groups = clock.monotonic(), "", 0
        self._control.rolling, self.in_progress = self, True
        logger.info("rolling update to %s: started", request.model_path)
        self._failover.spawn(self._run(self._update))

    def status(self) -> dict[str, Any] | None:
        update = self._update
        if update is None:
            return None
        serving = self._serving()
        state = "running" if self.in_progress else "done" if self._failure is None else "failed"
        return {
            "state": state,
            "error": self._failure,
            "model_path": self._request.model_path,
            "weight_version": self._versions[update.new],
            "switched": update.switched,
            "doing": self._activity,
            "groups_done": sorted(group for group, weights in serving.items() if weights == update.new),
            "groups_left": sorted(group for group, weights in serving.items() if weights == update.old),
            "requests_left": self._old_requests(),
            "seconds": round((clock.monotonic() if self.in_progress else self._ended) - self._began, 3),
        }

    # ---- the update ----------------------------------------------------------------------------------------------

    async def _run(self, update: RollingUpdate) -> None:
        try:
            await self._run_steps(update)
        except _UpdateError as failure:
            self._failure = str(failure)
            logger.error("rolling update to %s: rolled back: %s", self._request.model_path, failure)
            self._control.roll_back(self._request)
        finally:
            self._end()
            await self._sync_others()
        if self._failure is None:
            logger.info("rolling update to %s: done after %.1f s", self._request.model_path, self._ended - self._began)

    async def _run_steps(self, update: RollingUpdate) -> None:
        progress = clock.monotonic()
        while True:
            await self._sync_others()
            step = update.next(self._serving(), self._old_requests())
            if isinstance(step, Done):
                return
            if isinstance(step, Take):
                if await self._update_group(update, self._connected.channels[step.group], step.last):
                    progress = clock.monotonic()
                elif clock.monotonic() - progress > self._timeout and not self._proven(update):
                    raise _UpdateError(f"no worker group could be drained within {self._timeout:g} s")
                await asyncio.sleep(POLL_INTERVAL_S)
            elif isinstance(step, Switch):
                update.switched = True
                self._begin_with(update.new, update.old)
                self._failover.route()
                logger.info("rolling update to %s: new requests use the new weights", self._request.model_path)
                progress = clock.monotonic()
            elif isinstance(step, Refuse):
                await self._refuse_all()
            elif isinstance(step, Wait):
                self._activity = step.why
                waited = clock.monotonic() - progress
                if update.switched and waited > self._grace:
                    await self._refuse_all()
                elif not update.switched and waited > self._timeout:
                    # There must be no await before this: a group with the new weights could begin to serve.
                    raise _UpdateError(f"{step.why} for {self._timeout:g} s")
                await asyncio.sleep(POLL_INTERVAL_S)

    def _proven(self, update: RollingUpdate) -> bool:
        """Whether any group has loaded the new weights, including a group that started during the update."""
        update.proven |= update.new in self._serving().values()
        return update.proven

    def _serving(self) -> dict[int, WeightsName]:
        """The weights of each group that could take requests, least busy groups first (for `RollingUpdate.next`)."""
        running = self._connected.router.requests_on
        fit = sorted(self._fit(), key=lambda c: (c.lifecycle.known.role == "active", running(c.group), c.group))
        return {c.group: c.lifecycle.weights for c in fit}

    def _old_requests(self) -> int:
        return self._old_requests_here() + self._others_use.old_requests

    async def _sync_others(self) -> None:
        """Report the progress to the other frontends, and collect their use of the old weights."""
        if self._others is not None:
            self._others_use = await self._others.have_all_catch_up()

    def progress(self) -> Progress | None:
        update = self._update
        if update is None or not self.in_progress:
            return None
        groups = {c.group: (c.epoch, c.lifecycle.weights, c.lifecycle.is_updating_weights) for c in self._fit()}
        return Progress(update.old, update.new, self._versions, update.switched, groups)

    def _end(self) -> None:
        self._ended, self._activity = clock.monotonic(), ""
        self._changes.end_rolling()
        for channel in self._connected.channels.values():
            channel.lifecycle.is_updating_weights = False
        self._requests.journal.other_weights = None
        self._control.rolling, self.in_progress = None, False
        self._failover.route()

    # ---- a group -------------------------------------------------------------------------------------------------

    async def _update_group(self, update: RollingUpdate, channel: Channel, last: bool) -> bool:
        """Drain a group and load the new weights into it. Returns whether the group now has them.

        The group is not updated if it is lost meanwhile, or turns out to be the only one left with the old weights.
        """
        self._activity = f"worker group {channel.group}: its requests finish" + ("" if last else " or migrate")
        # The last group with the old weights keeps accepting requests that need them, such as the rest of a batch.
        channel.lifecycle.is_updating_weights = not last
        self._failover.route()
        if not await self._drain(update, channel, last):
            channel.lifecycle.is_updating_weights = False
            self._failover.route()
            return False
        self._activity = f"worker group {channel.group}: loading the weights"
        channel.lifecycle.is_updating_weights = False
        channel.lifecycle.mark_out_of_date()
        self._connected.set_weights([channel], CHANGING)
        self._failover.route()
        await self._sync_others()
        reason = await self._control.take_new_weights(channel)
        if channel.lifecycle.is_over:
            self._lost_groups += 1
            # One lost group may be a coincidence. A second one is blamed on the new weights.
            if self._lost_groups > 1 and not self._proven(update):
                raise _UpdateError(f"{self._lost_groups} worker groups were lost while loading the new weights")
            return False
        update.proven |= reason is None
        if reason is not None and (self._proven(update) or spoiled(reason) or channel.lifecycle.owes_reply):
            # The group restarts, and then gets the weights like any new group.
            self._groups.kill(channel.group, channel.epoch, f"the weight update failed there: {reason}")
        if not update.proven:
            self._connected.set_weights([channel], update.old)
        if not channel.lifecycle.is_over and (reason is None or not update.proven):
            channel.lifecycle.join()
        self._failover.route()
        if not update.proven:
            raise _UpdateError(f"worker group {channel.group}: {reason}")
        return reason is None

    async def _drain(self, update: RollingUpdate, channel: Channel, last: bool) -> bool:
        """Wait until the group runs no requests. Returns False if it is lost, or is needed for the old weights."""
        member = channel.group, channel.epoch
        deadline = clock.monotonic() + self._grace
        await self._sync_others()
        await self._failover.drainer.migrate_away(channel.group)  # regardless of the grace period
        while True:
            await self._sync_others()
            if channel.lifecycle.is_over:
                return False
            if not last and not self._connected.router.with_weights(update.old):
                return False
            left = self._requests.journal.running_on(*member) or self._others_use.runs_on(channel.group)
            if not left and not (last and self._old_requests()) and not self._control.awaits(member):
                return True
            if clock.monotonic() > deadline + ABORT_TIMEOUT_S:
                stuck = "it could not be drained for a weight update"
                if not self._proven(update):
                    raise _UpdateError(f"worker group {channel.group}: {stuck}")
                self._groups.kill(*member, stuck)
                return False
            if clock.monotonic() > deadline:
                await self.refuse_old(None if last else member)
            await asyncio.sleep(POLL_INTERVAL_S)

    # ---- requests that cannot finish on their weights ------------------------------------------------------------

    async def _refuse_all(self) -> None:
        """Refuse all requests on the old weights, including those yet to be submitted, such as the rest of a batch."""
        until = clock.monotonic() + ABORT_TIMEOUT_S
        while self._old_requests() and clock.monotonic() < until:
            await self.refuse_old(None)
            await asyncio.sleep(POLL_INTERVAL_S)
            await self._sync_others()  # The other frontends may have refused theirs.

    async def refuse_old(self, member: tuple[int, int] | None) -> None:
        await super().refuse_old(member)
        if self._others is not None:
            await self._others.call_others("refuse_old", member)
