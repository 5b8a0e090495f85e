"""All worker groups of this frontend, wherever they run (`core.group_source`)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator
from typing import Any

import msgspec
from sglang.srt.managers.load_snapshot import LoadSnapshot

from sglang_kevlar.cluster.protocol import Identity
from sglang_kevlar.cluster.source import GroupSessions
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.group_messages import WEIGHTS_AT, KillGroupMessage
from sglang_kevlar.core.group_source import Channel, GroupSource
from sglang_kevlar.core.membership import Event, GroupReady
from sglang_kevlar.kv.persistent.memory import disown
from sglang_kevlar.observability.metrics import shadow_gauges
from sglang_kevlar.router.external.source import ExternalWorkers
from sglang_kevlar.runtime.monitor.local_groups import LocalGroups


class WorkerGroups:
    """Call ``start`` and all methods below it on the event loop's thread only."""

    def __init__(
        self,
        plan: LaunchPlan,
        paths: Paths,
        on_event: Callable[[Event], None],
        identity: Identity | None = None,
        plain: ExternalWorkers | None = None,
    ) -> None:
        """``on_event`` is called with each change of a group. ``identity`` is this frontend's, if it has peers.
        ``plain``: plain SGLang servers."""
        self._paths = paths
        self._ranks = plan.ranks
        self._ranks_of_each = plan.tp_size * plan.pp_size
        self._here = LocalGroups(plan, paths, on_event)
        self._sources: list[GroupSource] = [self._here]
        #: None without --listen: then no group of another host can join
        self.sessions = GroupSessions(plan, on_event, identity) if plan.kevlar.listen is not None else None
        if self.sessions is not None:
            self._sources.append(self.sessions)
        self.plain = plain
        if plain is not None:
            self._sources.append(plain)

    def start(self) -> None:
        for source in self._sources:
            source.start()

    def close(self) -> None:
        """Stop to watch the groups. The groups themselves go on running."""
        for source in reversed(self._sources):
            source.close()

    def _source(self, group: int) -> GroupSource | None:
        return next((source for source in self._sources if group in source.table.groups), None)

    def _known(self) -> Iterator[KnownGroup]:
        for source in self._sources:
            yield from source.table.groups.values()

    def known(self, group: int) -> KnownGroup | None:
        source = self._source(group)
        return None if source is None else source.table.groups[group]

    # ---- what `Failover` asks ------------------------------------------------------------------------------------

    @property
    def active(self) -> int:
        """How many groups should serve. When fewer do, new requests may have to wait."""
        return sum(known.role == "active" and known.half != "prefill" for known in self._known())

    def open(self, ready: GroupReady) -> Channel:
        if self.sessions is not None:
            self.sessions.offer_weights(ready.group, ready.init_info.get(WEIGHTS_AT))
        source = self._source(ready.group)
        assert source is not None, f"group {ready.group} is of nowhere"
        return source.open(ready)

    def kill(self, group: int, epoch: int, cause: str, planned: bool = False) -> None:
        """End this epoch of a group. ``planned`` means that an operator asked: the group then restarts at once."""
        if (source := self._source(group)) is not None:
            source.kill(group, epoch, cause, planned)

    def skip_backoff(self) -> None:
        """Requests wait and no group serves. Let the groups of this host restart at once that had delivered tokens."""
        for known in self._here.table.groups.values():
            lifecycle = known.lifecycle
            if lifecycle.is_over and lifecycle.has_delivered:
                order = lifecycle.kill or KillGroupMessage(lifecycle.group, lifecycle.epoch, lifecycle.cause, "report")
                self._here.end(msgspec.structs.replace(order, urgent=True))

    def let_go(self, group: int) -> None:
        """Tell a group that leaves that it has no request any more."""
        if self.sessions is not None:
            self.sessions.let_go(group)

    def on_internal_error(self, group: int, epoch: int, likeness: frozenset[Hashable]) -> None:
        if (source := self._source(group)) is not None:
            source.on_internal_error(group, epoch, likeness)

    def forget_kv(self, serving: Collection[int]) -> None:
        """Let nobody use KV that groups of this host have left, but for the groups in ``serving``."""
        for group in self._here.table.groups.keys() - set(serving):
            for rank in self._ranks:
                disown(self._paths.pool(group, rank))

    # ---- operation -----------------------------------------------------------------------------------------------

    def ids(self) -> list[int]:
        """All groups that are known, also those that are lost and may come back."""
        return sorted(known.id for known in self._known())

    def ranks(self) -> int:
        """How many ranks all groups have together, also those that are lost. Plain servers have none of ours."""
        return self._ranks_of_each * sum(len(each.table.groups) for each in self._sources if each is not self.plain)

    @property
    def are_here(self) -> bool:
        """Whether all groups run on this host, and none is a plain server."""
        return all(each is self._here or not each.table.groups for each in self._sources)

    def snapshot(self) -> list[dict[str, Any]]:
        """For each group, its part of /kevlar/status: processes, state and shadow."""
        return [group for source in self._sources for group in source.snapshot()]

    def states(self) -> list[tuple[int, str, int]]:
        """Id, state and epoch of each group, as `snapshot` has them, but cheaper."""
        return sorted((known.id, known.shown, known.epoch) for known in self._known())

    def loads(self) -> Iterator[tuple[int, str, LoadSnapshot]]:
        """Id, name and load of each group on another host, as far as it reports it."""
        if self.sessions is not None:
            yield from self.sessions.loads()

    def kv_gauges(self) -> Iterator[tuple[int, dict[str, float]]]:
        """For each group, values of `observability.metrics.KV_GAUGES`, as far as it reports them."""
        for group in self.snapshot():
            if group["shadow"] is not None:
                yield group["id"], shadow_gauges(group["shadow"])
            if group["kv"] is not None:
                yield group["id"], {f"kv_{name}": count for name, count in group["kv"].items()}
