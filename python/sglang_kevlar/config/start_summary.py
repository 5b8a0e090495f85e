"""Says in a few sentences, for the log, what a server consists of and what happens when a group is lost."""

from __future__ import annotations

from collections.abc import Sequence

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.config.support_matrix import option
from sglang_kevlar.config.support_served import AGAIN, ERROR, Kind, Served


def summary(
    kevlar: KevlarArgs,
    gpu_ids: Sequence[Sequence[int]],
    devices: int | None,
    reason: str = "",
    why_no_gpu: str = "",
    makes_next: bool = False,
) -> str:
    """``devices``: how many GPUs this host has; None if the ranks compute on CPUs. ``reason``: why there are no more
    groups. ``makes_next``: as in `LaunchPlan`."""
    groups, servers = kevlar.worker_groups, _count(len(kevlar.worker_urls), "plain SGLang server")
    if kevlar.only_routes:
        servers = servers if kevlar.worker_urls else "SGLang servers that come and go"
        return f"a router in front of {servers}; requests of one that is lost go on in another one"
    text = f"{groups or 'no'} worker group{'' if groups == 1 else 's'}"
    if kevlar.standby_groups:
        text += f" ({kevlar.standby_groups} on standby)"
    if kevlar.prefill_groups:
        text += f", of which {kevlar.prefill_groups} for prompts,"
    if groups == 0:
        text += " on this host"
    elif devices is None:
        text += f" on the CPU ({why_no_gpu})" if why_no_gpu else " on the CPU"
    else:
        text += f" on {len({device for ids in gpu_ids for device in ids})} of {_count(devices, 'GPU')}"
    if kevlar.worker_urls:
        text += f", beside {servers}"
    if reason:
        text += f", because {reason}"
    return f"{text}; {_fate(kevlar, makes_next)}"


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def _fate(kevlar: KevlarArgs, makes_next: bool) -> str:
    """What happens to the requests of a lost group."""
    waiting = f"wait up to {kevlar.hold_timeout:g} s"
    joined = f"groups that join at {kevlar.listen}"
    if kevlar.worker_groups == 0:
        return f"requests go to {joined}, and {waiting} for one"
    if kevlar.worker_groups == 1 and kevlar.listen is not None:
        return f"if it is lost, its requests go on in {joined}, or {waiting} for a group"
    if kevlar.worker_groups == 1 and not kevlar.worker_urls:
        if makes_next:
            return "if it is lost, processes that are made while it serves go on with its requests"
        return f"if it is lost, its requests {waiting} for it to come back, and go on there"
    all_of_them = kevlar.worker_groups + len(kevlar.worker_urls)
    return f"a lost group's requests go on in {'the other' if all_of_them == 2 else 'the others'}"


def fates(used: Sequence[Served], kinds: Sequence[Kind]) -> str:
    """How requests go on, with these flags and this kind of model."""

    def named(fate: str) -> str:
        names = [option(row.field) for row in used if row.fate == fate]
        return _list(names + [kind.name.lower() for kind in kinds if kind.fate == fate])

    text = "Requests of a lost worker group are continued "
    text += f"by computing again, because of {again}" if (again := named(AGAIN)) else "exactly"
    return text + (f"; those that use {error} end with a clear error" if (error := named(ERROR)) else "")


def never_ran(used: Sequence[Served], kinds: Sequence[Kind]) -> str:
    """A warning about what no test of ours has started; empty if there is nothing."""
    names = [option(row.field) for row in used if not row.ran]
    names += [kind.name.lower() for kind in kinds if not kind.ran]
    return f"Served, but never run in a test of SGLang-Kevlar: {_list(names)}" if names else ""


def _list(names: Sequence[str]) -> str:
    return ", ".join(dict.fromkeys(names))
