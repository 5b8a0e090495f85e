"""All worker groups of this frontend, wherever they run (`core.group_source`)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from sglang.srt.managers.load_snapshot import LoadSnapshot

from sglang_kevlar.cluster.protocol import Identity
from sglang_kevlar.cluster.source import GroupSessions
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.group_messages import WEIGHTS_AT
from sglang_kevlar.core.group_source import Channel, GroupSource
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.membership import Event, GroupReady
from sglang_kevlar.kv.persistent.memory import disown
from sglang_kevlar.observability.metrics import shadow_gauges
from sglang_kevlar.router.external.source import ExternalWorkers
from sglang_kevlar.runtime.monitor.local_groups import LocalGroups


class FrontendGroups(WorkerGroups):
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
        super().__init__(self._sources)

    def open(self, ready: GroupReady) -> Channel:
        if self.sessions is not None:
            self.sessions.offer_weights(ready.group, ready.init_info.get(WEIGHTS_AT))
        return super().open(ready)

    def forget_kv(self, serving: Collection[int]) -> None:
        """Let nobody use KV that groups of this host have left, but for the groups in ``serving``."""
        for group in self._here.table.groups.keys() - set(serving):
            for rank in self._ranks:
                disown(self._paths.pool(group, rank))

    def ranks(self) -> int:
        """How many ranks all groups have together, also those that are lost. Plain servers have none of ours."""
        return self._ranks_of_each * sum(len(each.table.groups) for each in self._sources if each is not self.plain)

    @property
    def are_here(self) -> bool:
        """Whether all groups run on this host, and none is a plain server."""
        return all(each is self._here or not each.table.groups for each in self._sources)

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
