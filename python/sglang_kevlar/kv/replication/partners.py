"""Assigns each worker group a partner: the group that its KV is replicated to."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import product

from sglang_kevlar.core.group_source import Place


def partners(up: Mapping[int, Place], draining: Collection[int], before: Mapping[int, int]) -> dict[int, int]:
    """Map each group that is ``up`` to its replication target. ``before`` is the previous assignment.

    A draining group will leave soon, so it is the last resort. Among the rest, groups on another host come first,
    because a whole host may fail. Among those, decode groups come first, because handoffs and failovers go there. Then
    standbys come first, because they have free capacity; but not for a prefill group, whose requests go to a serving
    group. The remaining candidates share the load evenly, with few changes to ``before``.
    """
    choices = _choices(up, draining)
    # A decode group gets handoffs only from prefill groups that replicate to it, so those are spread first.
    prefill = {source: choices.pop(source) for source in sorted(up) if up[source].is_prefill}
    load = dict.fromkeys(up, 0)
    return _spread(prefill, before, load) | _spread(choices, before, load)


def _spread(choices: Mapping[int, list[int]], before: Mapping[int, int], load: dict[int, int]) -> dict[int, int]:
    """One of its ``choices`` for each source. ``load``: how many shadows each group holds, which is updated."""
    targets = {
        source: before[source]
        for source, possible in choices.items()
        if before.get(source) != source and before.get(source) in possible
    }
    for target in targets.values():
        load[target] += 1

    def least_loaded(source: int) -> int:
        """The candidate that holds the fewest shadows; ties go to the next group in the ring."""
        others = [target for target in choices[source] if target != source]
        fewest = min(map(load.__getitem__, others))
        return min(
            (target for target in others if load[target] == fewest), key=lambda target: (target < source, target)
        )

    for source, possible in choices.items():
        if possible and source not in targets:
            targets[source] = least_loaded(source)
            load[targets[source]] += 1
    # Rebalance: a group that has just joined holds no shadow yet, and takes some from the most loaded groups.
    moved = True
    while moved:
        moved = False
        for source, target in targets.items():
            if load[target] > 1 and load[other := least_loaded(source)] < load[target] - 1:
                load[target] -= 1
                load[other] += 1
                targets[source], moved = other, True
    return targets


def _choices(up: Mapping[int, Place], draining: Collection[int]) -> dict[int, list[int]]:
    """For each group, its best replication targets, all equally good; empty if it can reach no group.

    Groups of the same kind share one list, so a group may be in its own list, but never alone.
    """
    # A server may have hundreds of groups, so they are classified once rather than for each source.
    alike: dict[tuple[str, bool], dict[tuple[bool, bool, bool], list[int]]] = {}
    for target, there in sorted(up.items()):
        for from_local in (True, False):
            if there.endpoints or (from_local and there.local):
                kinds = alike.setdefault((there.version, from_local), {})
                kinds.setdefault((target in draining, there.is_prefill, there.standby), []).append(target)
    found: dict[tuple[str, bool, str, bool], list[list[int]]] = {}
    choices = {}
    for source, here in sorted(up.items()):
        kind = (here.version, here.local, here.host, here.is_prefill)
        if kind not in found:
            found[kind] = list(_ranked(here, up, alike.get((here.version, here.local), {})))
        choices[source] = next((possible for possible in found[kind] if possible != [source]), [])
    return choices


def _ranked(
    here: Place, up: Mapping[int, Place], kinds: Mapping[tuple[bool, bool, bool], list[int]]
) -> Iterator[list[int]]:
    """The groups that are reachable from ``here``, in tiers, best first."""
    for drains, same_host, is_prefill, wrong_standby in product((False, True), repeat=4):
        standby = here.is_prefill if wrong_standby else not here.is_prefill
        groups = kinds.get((drains, is_prefill, standby), ())
        if possible := [group for group in groups if (up[group].host == here.host) == same_host]:
            yield possible
