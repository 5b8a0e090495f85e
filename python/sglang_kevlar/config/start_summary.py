"""The startup log lines that describe the server's worker groups and what happens when one fails."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.config.support_matrix import option
from sglang_kevlar.config.support_table import APPROXIMATE, ERROR, RECOMPUTED, Kind, Served


def summary(
    kevlar: KevlarArgs,
    gpu_ids: Sequence[Sequence[int]],
    devices: int | None,
    reason: str = "",
    why_no_gpu: str = "",
    makes_next: bool = False,
) -> str:
    """One line that describes the launch.

    ``devices``: how many GPUs this host has, or None if the ranks run on CPUs. ``reason``: why there are not more
    groups. ``why_no_gpu``: why the ranks run on CPUs. ``makes_next``: whether groups have a warm standby.
    """
    groups, servers = kevlar.worker_groups, _count(len(kevlar.worker_urls), "external worker")
    text = f"{groups or 'no'} worker group{'' if groups == 1 else 's'}"
    if kevlar.standby_groups:
        text += f" ({kevlar.standby_groups} on standby)"
    if kevlar.prefill_groups:
        text += f", of which {kevlar.prefill_groups} for prefill,"
    if groups == 0:
        text += " on this host"
    elif devices is None:
        text += f" on the CPU ({why_no_gpu})" if why_no_gpu else " on the CPU"
    else:
        text += f" on {len({device for ids in gpu_ids for device in ids})} of {_count(devices, 'GPU')}"
    if kevlar.worker_urls:
        text += f", plus {servers}"
    if reason:
        text += f", because {reason}"
    return f"{text}; {_failover_clause(kevlar, makes_next)}"


def router_summary(kevlar: KevlarArgs) -> str:
    """`summary` for a launch that has only external workers."""
    servers = _count(len(kevlar.worker_urls), "external worker")
    servers = servers if kevlar.worker_urls else "external workers that are added at run time"
    return f"a router in front of {servers}; if one fails, its requests resume on another"


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def _failover_clause(kevlar: KevlarArgs, makes_next: bool) -> str:
    """What happens to the requests of a failed group."""
    waiting = f"wait up to {kevlar.hold_timeout:g} s"
    joined = f"remote groups that join at {kevlar.listen}"
    if kevlar.worker_groups == 0:
        return f"requests go to {joined}, and {waiting} for such a group"
    if kevlar.worker_groups == 1 and kevlar.listen is not None:
        return f"if it fails, its requests resume on {joined}, or {waiting} for a group"
    if kevlar.worker_groups == 1 and kevlar.siblings is not None:
        return f"if it fails, its requests resume on siblings, or {waiting} for it to restart"
    if kevlar.worker_groups == 1 and not kevlar.worker_urls:
        if makes_next:
            return "if it fails, its requests resume on its warm standby"
        return f"if it fails, its requests {waiting} for it to restart, and then resume"
    total = kevlar.worker_groups + len(kevlar.worker_urls)
    return f"a failed group's requests resume on {'the other' if total == 2 else 'the others'}"


def fates(used: Sequence[Served], kinds: Sequence[Kind], dtype: str = "float32", on_gpu: bool = False) -> str:
    """How requests recover from a failover, given the support table's rows for the flags and the model in use."""

    def named(recovery_mode: str) -> str:
        names = [option(row.field) for row in used if row.recovery_mode == recovery_mode]
        return _list(names + [kind.name.lower() for kind in kinds if kind.recovery_mode == recovery_mode])

    text = "After a failover, requests resume "
    can_differ, approximation = on_gpu or dtype != "float32", why_approximate(used)
    if again := named(RECOMPUTED):
        text += f"with their KV cache recomputed, because of {again}"
    else:
        text += "after their last delivered token" if can_differ or approximation else "exactly"
    if approximation:
        text += f"; the rest of a response is marked approximate, because {approximation}"
    elif can_differ:
        where = f"{dtype} on a GPU" if on_gpu else dtype
        text += f"; the rest of a response can differ from a failure-free run, because rounding varies in {where}"
    return text + (f"; requests that use {error} fail with an error" if (error := named(ERROR)) else "")


def why_approximate(used: Sequence[Served]) -> str:
    """Why no resumed response is exact with the flags in use; empty if nothing prevents that."""
    flags = [option(row.field) for row in used if row.recovery_mode == APPROXIMATE]
    if not flags:
        return ""
    negated = [f"--no-{flag.removeprefix('--')}" for flag in flags]
    return f"with {_list(flags)} SGLang computes a prefill differently from decode steps ({_list(negated)} avoids that)"


def kv_reuse(tokens: Mapping[str, int]) -> str:
    """``tokens``: a ready group's `InitInfo.kv_reuse_tokens`."""
    sources = {"persistent-kv": "its persistent KV pool", "kv-replication": "the copy in host memory"}
    reused = [f"up to {tokens[name]:,} tokens from {source}" for name, source in sources.items() if tokens.get(name)]
    if not reused:
        return "After a worker group's crash, no KV cache is reused: the context of each resumed request is recomputed"
    return f"After a worker group's crash, KV cache is reused: {', or '.join(reused)}. The rest is recomputed"


def handoff_warning(plan: LaunchPlan, tokens: Mapping[str, int]) -> str:
    """Empty unless requests are handed off without their KV. ``tokens``: as for `kv_reuse`."""
    if not plan.kevlar.prefill_groups or plan.transfers_kv or tokens.get("kv-replication"):
        return ""
    return (
        "--prefill-groups: KV cache replication is off, so a decode group recomputes the context of each request that "
        "is handed off to it"
    )


def flag_warnings(used: Sequence[Served]) -> list[str]:
    """A warning for each flag in use that does not do what it does in SGLang."""
    return [f"{option(row.field)}: {row.remark.replace('`', '')}" for row in used if row.warns]


def untested_warning(used: Sequence[Served], kinds: Sequence[Kind]) -> str:
    """A warning that lists the untested flags and model classes in use. Empty if there are none."""
    names = [option(row.field) for row in used if not row.ran]
    names += [kind.name.lower() for kind in kinds if not kind.ran]
    return f"Accepted, but untested with SGLang-Kevlar: {_list(names)}" if names else ""


def _list(names: Sequence[str]) -> str:
    return ", ".join(dict.fromkeys(names))
