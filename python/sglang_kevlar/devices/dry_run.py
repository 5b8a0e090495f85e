"""Says what the loss of each device would lead to, for ``sglang-kevlar serve --dry-run``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices import planner
from sglang_kevlar.devices.planner import Device, Need, devices_of
from sglang_kevlar.devices.protocol import Part, Placement


def outlook(plan: LaunchPlan, refusals: Mapping[Layout, str]) -> Iterator[str]:
    """One line for each loss. All nodes of a multi-node group are assumed to be like this one."""
    assert plan.devices is not None
    hosts = [""] if plan.node is None else [f"node {rank}" for rank in range(plan.node.count)]
    homes = [
        Placement(str(group), plan.layout, tuple(Part(host, tuple(indices)) for host in hosts))
        for group, indices in enumerate(plan.devices.indices)
    ]
    spares = {(host, index) for host in hosts for index in plan.kevlar.spare_gpus}
    refused = {layout: why for layout, why in refusals.items() if why}
    for name, lost in _losses(homes, hosts, spares).items():
        broken = [home for home in homes if lost.intersection(devices_of(home))]
        idle = spares.union(*map(devices_of, broken)) - lost
        results = planner.plan([Need(home, refused) for home in broken], idle, spares)
        yield f"Without {name}: " + "; ".join(_outcome(*each) for each in sorted(results.items()))


def _losses(homes: list[Placement], hosts: list[str], spares: set[Device]) -> dict[str, set[Device]]:
    """By name: each device alone, one device of every replica, and each node."""
    losses = {_name(device): {device} for home in homes for device in devices_of(home)}
    if len(homes) > 1:
        firsts = [devices_of(home)[0] for home in homes]
        losses[" and ".join(map(_name, firsts))] = set(firsts)
    for host in filter(None, hosts):
        losses[host] = {device for device in (*devices_of(homes[0]), *spares) if device[0] == host}
    return losses


def _name(device: Device) -> str:
    host, index = device
    return f"GPU {index} of {host}" if host else f"GPU {index}"


def _outcome(group: str, result: Placement | str) -> str:
    if isinstance(result, str):
        return f"worker group {group} waits for a repair, because {result}"
    parts = (f"{part.host} GPU {','.join(map(str, part.devices))}".strip() for part in result.parts)
    return f"worker group {group} restarts as {result.layout} on {' and '.join(parts)}"
