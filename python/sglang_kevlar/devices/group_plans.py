"""Translates between a launch's plan and the terms of `devices.protocol`."""

from __future__ import annotations

import hashlib

import msgspec
from msgspec.structs import replace

from sglang_kevlar.config.plan import LaunchPlan, NodeArgs, Paths
from sglang_kevlar.devices.protocol import AT_HOME, LOCAL_HOST, Assignment, Home, node_id


def home_of(launch: LaunchPlan, group: int) -> Home | None:
    assert launch.devices is not None
    devices, join = tuple(launch.devices.indices[group]), launch.join
    if join is None:
        return Home(replica=str(group), name=str(group), nodes=1, devices=devices)
    if join.node is None:
        return Home(replica=f"group {join.name}", name=join.name, nodes=1, devices=devices)
    # Without --name, the address of the first node is all that the nodes of a group have in common.
    return None if join.spare else Home(replica=join.node.head, name=join.name, nodes=join.node.count, devices=devices)


def host_id(launch: LaunchPlan) -> str:
    if launch.join is None:
        return LOCAL_HOST
    if (home := home_of(launch, 0)) is None:
        return f"spare {launch.launch_id}"
    return node_id(home.replica, 0 if launch.node is None else launch.node.rank)


def domain_of(launch: LaunchPlan) -> str:
    """Nodes with equal flags may form a group. A single-node group is never spread over hosts, because the links
    between those may be slow, or open to others."""
    if launch.node_configuration is None:
        return host_id(launch)
    flags = msgspec.json.encode([launch.node_configuration, launch.kevlar.prefill_groups], order="deterministic")
    return hashlib.blake2b(flags, digest_size=16).hexdigest()


def devices_for(launch: LaunchPlan, group: int, assignment: Assignment) -> tuple[int, ...]:
    """The devices of this host that an assignment uses."""
    if assignment.placement is not None:
        return next(part.devices for part in assignment.placement.parts if part.host == host_id(launch))
    home = home_of(launch, group)
    return home.devices if home is not None and assignment == AT_HOME else ()


def plan_for(launch: LaunchPlan, paths: Paths, group: int, assignment: Assignment, revision: int) -> LaunchPlan:
    """The plan of one group."""
    assert launch.devices is not None
    plan = replace(launch, revision=revision)
    if assignment == AT_HOME:
        return plan
    # Persistent KV and weights lie on the group's own devices, in the shards of its own layout.
    keep_kv = "auto" if launch.kevlar.keep_kv == "on" else launch.kevlar.keep_kv
    kevlar = replace(launch.kevlar, keep_kv=keep_kv, spare_ranks=0)
    plan = replace(plan, kevlar=kevlar, makes_next=False, is_displaced=True, why_idle=assignment.why_idle)
    if (placement := assignment.placement) is None:
        return plan
    layout, devices = placement.layout, devices_for(launch, group, assignment)
    if layout.pp_size > 1 and not plan.why_no_reset:
        plan = replace(plan, why_no_reset="it does not support the pipeline that the group has shrunk to")
    if launch.join is not None and launch.node is not None:
        hosts = [part.host for part in placement.parts]
        node = NodeArgs(count=len(hosts), rank=hosts.index(host_id(launch)), head=assignment.head)
        plan = replace(plan, join=replace(launch.join, name=assignment.name, node=node if len(hosts) > 1 else None))
    if layout != launch.layout or launch.node is not None:
        file = paths.group_server_args(group, revision)
        plan = replace(plan, tp_size=layout.tp_size, pp_size=layout.pp_size, server_args_file=file, transfers_kv=False)
    gpu_ids, indices = list(launch.gpu_ids), list(launch.devices.indices)
    gpu_ids[group], indices[group] = [0] * layout.ranks, list(devices)
    if launch.on_device:
        gpu_ids[group][plan.ranks.start : plan.ranks.stop] = devices
    return replace(plan, gpu_ids=gpu_ids, devices=replace(launch.devices, indices=indices))
