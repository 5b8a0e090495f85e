"""One frontend's view of its remote groups. `core.membership` does the same for local groups.

The frontend cannot see a remote group's processes, and knows only what the group's gateway reports over the session. It
assigns each group name an id for the frontend's lifetime. Every rejoin begins a new epoch, so that nothing from an
ended session can be mistaken for the new one.
"""

from __future__ import annotations

from typing import Literal

from sglang_kevlar.cluster.protocol import GroupState, Identity
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.group_messages import LossKind
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import Event, GroupChanged, GroupReady, GroupTable
from sglang_kevlar.core.settings import FailoverSettings

#: A lost group that has not come back is forgotten after this time.
FORGET_AFTER_S = 600.0
#: How many departed groups keep their ids. Beyond that, the id of the longest-departed group is reused, because each id
#: has dozens of metrics.
MAX_DEPARTED_GROUPS = 32

Link = Literal["up", "silent", "down"]


class JoinedGroup(KnownGroup):
    """A remote group. This frontend numbers its epochs, and never reuses a number for the same id."""

    def __init__(self, group: int, name: str, args: FailoverSettings) -> None:
        super().__init__(group, "active", args)
        self.name = name
        self.host = ""
        #: The group's SGLang-Kevlar version.
        self.version = ""
        self.link: Link = "down"
        #: None while the group is disconnected.
        self.session: str | None = None
        #: The group's last reported state.
        self.state: GroupState | None = None
        self.unreachable_since: float | None = None

    def is_primary(self) -> bool:
        """Whether this frontend may change the group and choose where its KV is replicated."""
        return self.state is not None and self.state.primary

    @property
    def key(self) -> str:
        return f"joined {self.name}"


class JoinedGroups(GroupTable[JoinedGroup]):
    """All remote groups. Their ids start at ``first``."""

    def __init__(self, args: KevlarArgs, first: int) -> None:
        super().__init__(args)
        self._first = first
        #: Id and last epoch by name, in the order of the most recent join.
        self._ids: dict[str, tuple[int, int]] = {}
        self._sessions: dict[str, JoinedGroup] = {}

    def of_session(self, session: str) -> JoinedGroup | None:
        return self._sessions.get(session)

    # ---- session events --------------------------------------------------------------------------------------------

    def joined(self, session: str, identity: Identity, state: GroupState, now: float, version: str = "") -> list[Event]:
        """A session with a group has started. Any previous session of the same name must have ended."""
        g = self._group(identity.name)
        assert g.session is None, f"group {g.name} joined twice"
        g.session, g.link, g.host, g.unreachable_since = session, "up", identity.host, None
        g.version = version
        self._sessions[session] = g
        g.state = None
        return self._apply(g, state, now)

    def on_state(self, session: str, state: GroupState, now: float) -> list[Event]:
        g = self._sessions.get(session)
        return [] if g is None else self._apply(g, state, now)

    def on_silence(self, session: str, silent: bool) -> list[Event]:
        """The session has become suspiciously silent, or has recovered."""
        g = self._sessions.get(session)
        if g is None:
            return []
        g.link = "silent" if silent else "up"
        return self._update_suspicions(g)

    def ended(self, session: str, kind: LossKind, cause: str, since: float, now: float) -> list[Event]:
        """A session has ended. A group that ``left`` deliberately is forgotten; a lost group still counts as
        missing."""
        g = self._sessions.pop(session, None)
        if g is None:
            return []
        events = self._lose(g, Loss(kind, cause, since), now, kill=False)
        g.session, g.link, g.unreachable_since = None, "down", now
        g.lifecycle.watch.adopt(())
        if kind == "left":
            self._forget(g)
        return events

    def forget_missing(self, now: float) -> None:
        for g in list(self.groups.values()):
            if g.unreachable_since is not None and now - g.unreachable_since >= FORGET_AFTER_S:
                self._forget(g)

    # ---- one group -----------------------------------------------------------------------------------------------

    def _group(self, name: str) -> JoinedGroup:
        group, epoch = self._ids.pop(name) if name in self._ids else self._free_id()
        self._ids[name] = (group, epoch)
        g = self.groups.get(group)
        if g is None:
            g = self.groups[group] = JoinedGroup(group, name, self._args)
            g.lifecycle.epoch = epoch
        return g

    def _free_id(self) -> tuple[int, int]:
        """An unused id and its last epoch."""
        gone = [name for name, (group, _) in self._ids.items() if group not in self.groups]
        return self._ids.pop(gone[0]) if len(gone) > MAX_DEPARTED_GROUPS else (self._first + len(self._ids), 0)

    def _forget(self, g: JoinedGroup) -> None:
        assert g.session is None
        del self.groups[g.id]

    def _apply(self, g: JoinedGroup, state: GroupState, now: float) -> list[Event]:
        events = self._on_hang_report(g, state.hang_report, None if g.state is None else g.state.epoch)
        if g.state is None or g.state.epoch != state.epoch:
            events += self._lose(g, Loss("report", f"superseded by its epoch {state.epoch}", now), now, kill=False)
            self._begin(g, g.epoch + 1, now)
            self._ids[g.name] = (g.id, g.epoch)
        was_primary = g.is_primary()
        g.state, g.role = state, state.role
        g.corruption = state.corruption
        events += self._on_phase(g, state.phase, state.cause, state.kind, now, state.failure)
        if g.lifecycle.state == "starting":
            g.lifecycle.cause = state.cause
            if state.phase == "ready":
                ready = GroupReady(
                    g.lifecycle,
                    InitInfo.read(state.init_info),
                    state.shadow_endpoints,
                    recovery=state.recovery,
                    worn_s=state.worn_s,
                )
                events.append(self._become_ready(ready, now))
        elif g.lifecycle.is_ready and was_primary != g.is_primary():
            events.append(GroupChanged(g.id, g.epoch))
        if state.quiet_s:
            g.lifecycle.watch.quiet.note(state.quiet_s, now)
        return events + self._update_suspicions(g)

    def _update_suspicions(self, g: JoinedGroup) -> list[Event]:
        """Recompute the group's suspicions: the gateway reports on the processes, and we detect a silent host."""
        suspicions = [] if g.state is None else list(g.state.suspicions)
        if g.link == "silent":
            suspicions.append(Suspicion("its host is silent"))
        g.lifecycle.watch.adopt(suspicions)
        return self._suspicion_event(g)
