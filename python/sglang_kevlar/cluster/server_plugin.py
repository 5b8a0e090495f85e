"""The frontend's plugin for worker groups that join from other hosts (--listen)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from sglang.srt.server_args import ServerArgs

from sglang_kevlar.cluster.protocol import Identity, StateMessage
from sglang_kevlar.cluster.sessions.link import Event as SessionEvent
from sglang_kevlar.cluster.sessions.link import Joined
from sglang_kevlar.cluster.source import RECONNECT_DELAY_S, GroupSessions, listener_of
from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.core.group_source import Channel, GroupSource
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import Event, GroupReady
from sglang_kevlar.server.failover import MakeHooks
from sglang_kevlar.server.plugin import Frontend, ServerPlugin, StartupWatch

logger = logging.getLogger(__name__)


class ClusterPlugin(ServerPlugin):
    #: exists from `group_source` on
    sessions: GroupSessions

    def __init__(self, plan: LaunchPlan) -> None:
        self._plan = plan
        #: This frontend's identity, if peer frontends dial its listener too. Must be set before `group_source`.
        self.identity: Identity | None = None
        #: See `Sessions.on_devices`. Must be set before `startup_watch`.
        self.on_devices: Callable[[bytes], bytes] | None = None

    def startup_watch(self, server_args: ServerArgs) -> StartupWatch:
        return _FirstRemoteGroup(self._plan, self.on_devices)

    def group_source(self, server_args: ServerArgs, on_event: Callable[[Event], None]) -> GroupSource:
        self.sessions = GroupSessions(self._plan, on_event, self.identity)
        return self.sessions

    def request_hooks(self) -> Sequence[MakeHooks]:
        return [lambda _: _WeightOffers(self.sessions)]

    def attach(self, frontend: Frontend) -> None:
        self._manager, self._metrics = frontend.manager, frontend.metrics

    async def start(self) -> None:
        self.sessions.listener.sessions.on_devices = self.on_devices

    def count_ranks(self) -> int:
        return self._plan.tp_size * self._plan.pp_size * len(self.sessions.table.groups)

    def update_metrics(self) -> None:
        for group, name, load in self.sessions.loads():
            self._metrics.load(group, name, self._manager.served_model_name, load)

    def begin_drain(self) -> None:
        self.sessions.listener.sessions.ending = True


class _WeightOffers(RequestHooks):
    """Tells joining groups where each ready group, local or remote, offers its weights."""

    def __init__(self, sessions: GroupSessions) -> None:
        self._sessions = sessions

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        self._sessions.offer_weights(ready.group, ready.init_info.weights_at)


class _FirstRemoteGroup:
    """Accepts sessions while the frontend starts, and logs the progress of their groups.

    `close` ends the sessions. Their groups then connect again, to `GroupSessions`.
    """

    def __init__(self, plan: LaunchPlan, on_devices: Callable[[bytes], bytes] | None) -> None:
        self._init_info: dict[str, Any] | None = None
        #: the name of each session's group
        self._names: dict[str, str] = {}
        #: the epoch and phase last logged, by group name
        self._logged: dict[str, tuple[int, str]] = {}
        self._listener = listener_of(plan, self._on_session)
        self._listener.sessions.on_devices = on_devices

    def poll(self, timeout_s: float) -> Mapping[str, Any] | None:
        self._listener.poll(timeout_s)
        return self._init_info

    def close(self) -> None:
        self._listener.close("the frontend is about to serve", RECONNECT_DELAY_S)

    def _on_session(self, event: SessionEvent) -> None:
        if isinstance(event, Joined):
            self._names[event.session] = event.identity.name
        if not isinstance(event, Joined | StateMessage):
            return
        group, state = self._names[event.session], event.state
        if self._logged.get(group) != (state.epoch, state.phase):
            self._logged[group] = (state.epoch, state.phase)
            why = f": {state.cause}" if state.cause and state.phase == "down" else ""
            logger.info("worker group %s (epoch %d): %s%s", group, state.epoch, state.phase, why)
        if state.phase == "ready" and state.init_info is not None:
            self._init_info = state.init_info
