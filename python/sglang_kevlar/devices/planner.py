"""Turns healthy idle devices into replicas. A pure function, which `devices.pool` and ``--dry-run`` both call."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices.layouts import smaller_layouts
from sglang_kevlar.devices.protocol import Part, Placement

#: a host's id, and an index on that host
Device = tuple[str, int]


@dataclass(frozen=True)
class Need:
    """A replica that needs devices."""

    home: Placement
    #: why layouts cannot be used; all others can
    refusals: Mapping[Layout, str] = field(default_factory=dict)


def devices_of(placement: Placement) -> list[Device]:
    return [(part.host, index) for part in placement.parts for index in part.devices]


def plan(needs: Sequence[Need], idle: Collection[Device], spares: Collection[Device]) -> dict[str, Placement | str]:
    """For each replica, a placement on ``idle`` devices or the reason why none fits.

    ``spares``: the devices that belong to no home. Replicas whose homes span hosts never share a host.
    """
    free = set(idle)
    #: The replica with the most survivors takes the fewest devices from others.
    waiting = sorted(needs, key=lambda need: (-len(free.intersection(devices_of(need.home))), need.home.replica))
    by_priority = list(waiting)
    placed: dict[str, Placement] = {}
    # Spares, then the survivors of others, then a smaller layout, and last whatever those steps have left over.
    for shrinks, borrows in ((False, False), (False, True), (True, False), (True, True)):
        for need in list(waiting):
            own = devices_of(need.home)
            others = sorted(free.difference(own), key=lambda device: (device not in spares, device))
            if not borrows:
                claimed = {device for other in waiting for device in devices_of(other.home)}
                others = [device for device in others if device in spares or (shrinks and device not in claimed)]
            devices = [*(device for device in own if device in free), *others]
            layouts = smaller_layouts(need.home.layout) if shrinks else [need.home.layout]
            if (placement := _place_best(need, layouts, devices)) is not None:
                placed[need.home.replica] = placement
                waiting.remove(need)
                free = without(free, [placement], whole_hosts=len(need.home.parts) > 1)
    # A replica that shrank first was kept off the survivors of later replicas, which may not have used them all.
    while better := next(filter(None, (_improve(need, placed, idle, spares) for need in by_priority)), None):
        placed[better.replica] = better
    reasons = {
        need.home.replica: _why_nothing_fits(need, sorted(_available_to(need, placed, idle)))
        for need in waiting
        if need.home.replica not in placed
    }
    return {**placed, **reasons}


def _available_to(need: Need, placed: Mapping[str, Placement], idle: Collection[Device]) -> set[Device]:
    others = [placement for replica, placement in placed.items() if replica != need.home.replica]
    return without(set(idle), others, whole_hosts=len(need.home.parts) > 1)


def _improve(
    need: Need, placed: Mapping[str, Placement], idle: Collection[Device], spares: Collection[Device]
) -> Placement | None:
    """A placement with a better layout than the replica has in ``placed``, on devices that no other replica uses."""
    layouts = [need.home.layout, *smaller_layouts(need.home.layout)]
    if current := placed.get(need.home.replica):
        del layouts[layouts.index(current.layout) :]
    own = devices_of(need.home)
    devices = sorted(_available_to(need, placed, idle), key=lambda each: (each not in own, each not in spares, each))
    return _place_best(need, layouts, devices)


def place_in_order(need: Need, devices: Sequence[Device]) -> Placement | None:
    """With the best layout that is allowed and fits, on the earliest of ``devices``."""
    return _place_best(need, [need.home.layout, *smaller_layouts(need.home.layout)], devices)


def without(devices: set[Device], placements: Sequence[Placement], whole_hosts: bool) -> set[Device]:
    """What placements leave of ``devices``. ``whole_hosts``: their hosts can run no second replica."""
    hosts = {part.host for placement in placements for part in placement.parts} if whole_hosts else ()
    return {device for device in devices.difference(*map(devices_of, placements)) if device[0] not in hosts}


def _place_best(need: Need, layouts: Sequence[Layout], devices: Sequence[Device]) -> Placement | None:
    """With the first of ``layouts`` that is allowed and fits."""
    possible = (_place(need.home, layout, devices) for layout in layouts if layout not in need.refusals)
    return next(filter(None, possible), None)


def _place(home: Placement, layout: Layout, devices: Sequence[Device]) -> Placement | None:
    """On as few hosts as possible. Earlier ``devices`` are preferred."""
    by_host: dict[str, list[int]] = {}
    for host, index in devices:
        by_host.setdefault(host, []).append(index)
    # TP needs fast links, which a stage is only known to have among as many hosts as it has at home.
    hosts_per_stage = max(1, len(home.parts) // home.layout.pp_size)
    for nodes in filter(layout.splits_over, range(1, min(len(home.parts), layout.pp_size * hosts_per_stage) + 1)):
        share = layout.ranks // nodes
        parts = [Part(host, tuple(sorted(each[:share]))) for host, each in by_host.items() if len(each) >= share]
        if len(parts) >= nodes:
            return Placement(home.replica, layout, tuple(parts[:nodes]))
    return None


def _why_nothing_fits(need: Need, free: Sequence[Device]) -> str:
    by_reason: dict[str, list[str]] = {}
    for layout in (need.home.layout, *smaller_layouts(need.home.layout)):
        if _place(need.home, layout, free) is not None:
            by_reason.setdefault(need.refusals[layout], []).append(str(layout))
    if not by_reason:
        return "no healthy device is idle"
    reasons = "; ".join(f"{', '.join(layouts)}: {reason}" for reason, layouts in by_reason.items())
    return f"no layout fits {len(free)} idle device(s) ({reasons})"
