"""Decides which group keeps the shadow of which: a copy of its KV."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import product

from sglang_kevlar.core.group_source import Place


def partners(up: Mapping[int, Place], draining: Collection[int], before: Mapping[int, int]) -> dict[int, int]:
    """For each group that is ``up``, the group that keeps its shadow. ``before``: the plan until now.

    A group that drains will go soon, so it is chosen only if there is no other. Among the rest, groups on another host
    come first, because a host may be lost as a whole. Among those, groups that go on with answers come first, because a
    request goes there from a group that computes prompts, and when its group is lost. Then standbys come first, because
    they have room; but not for a group that computes prompts, whose requests go to a group that serves. The groups that
    remain are equally good, and share the shadows evenly. Few shadows move for that.
    """
    choices = _choices(up, draining)
    targets = {
        source: before[source]
        for source, possible in choices.items()
        if before.get(source) != source and before.get(source) in possible
    }
    #: how many shadows each group keeps
    kept = dict.fromkeys(up, 0) | Counter(targets.values())

    def emptiest(source: int) -> int:
        """The group that keeps the fewest shadows, and of several the next one in the ring."""
        others = [target for target in choices[source] if target != source]
        fewest = min(map(kept.__getitem__, others))
        return min(
            (target for target in others if kept[target] == fewest), key=lambda target: (target < source, target)
        )

    for source, possible in choices.items():
        if possible and source not in targets:
            targets[source] = emptiest(source)
            kept[targets[source]] += 1
    # A group that has just come keeps no shadow yet, and takes some from those that keep many.
    moved = True
    while moved:
        moved = False
        for source, target in targets.items():
            if kept[target] > 1 and kept[other := emptiest(source)] < kept[target] - 1:
                kept[target] -= 1
                kept[other] += 1
                targets[source], moved = other, True
    return targets


def _choices(up: Mapping[int, Place], draining: Collection[int]) -> dict[int, list[int]]:
    """For each group the best ones for its shadow, all equally good; none if it can reach no group.

    Groups that are alike share one list, so a group may be in its own list, but never alone.
    """
    # A server may have hundreds of groups. So they are sorted once, and not for each of them.
    alike: dict[tuple[str, bool], dict[tuple[bool, bool, bool], list[int]]] = {}
    for target, there in sorted(up.items()):
        for from_local in (True, False):
            if there.endpoints or (from_local and there.local):
                kinds = alike.setdefault((there.version, from_local), {})
                kinds.setdefault((target in draining, there.for_prompts, there.standby), []).append(target)
    found: dict[tuple[str, bool, str, bool], list[list[int]]] = {}
    choices = {}
    for source, here in sorted(up.items()):
        kind = (here.version, here.local, here.host, here.for_prompts)
        if kind not in found:
            found[kind] = list(_ranked(here, up, alike.get((here.version, here.local), {})))
        choices[source] = next((possible for possible in found[kind] if possible != [source]), [])
    return choices


def _ranked(
    here: Place, up: Mapping[int, Place], kinds: Mapping[tuple[bool, bool, bool], list[int]]
) -> Iterator[list[int]]:
    """The groups that a group at this place can reach, the best ones first."""
    for drains, same_host, for_prompts, wrong_standby in product((False, True), repeat=4):
        standby = here.for_prompts if wrong_standby else not here.for_prompts
        groups = kinds.get((drains, for_prompts, standby), ())
        if possible := [group for group in groups if (up[group].host == here.host) == same_host]:
            yield possible
