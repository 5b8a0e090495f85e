"""The features of the preparation, and what becomes of the flags of a feature whose package is not installed."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import msgspec

from sglang_kevlar.config import cli, given_flags
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.features import is_installed, missing_package
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest, PreparationPlugin, ResolvedLaunch

#: By package: the fields of `KevlarArgs` that ask for it, unless they have their default or switch the feature off.
_FLAGS = {
    "kv": (
        "prefill_groups",
        "keep_kv",
        "next_epoch",
        "shadow_memory",
        "shadow_min_context",
        "shadow_bandwidth",
        "shadow_transport",
        "shadow_audit",
    ),
    "weights": ("published_weights", "trainer_members", "keep_kv", "next_epoch"),
    "cluster": ("listen", "advertise"),
    "siblings": ("siblings",),
    "streams": ("peers", "stream_retention", "stream_memory"),
    "integrity": ("audit_share", "on_corruption", "audit_workers"),
    "router": ("worker_urls", "service_discovery", "ca_cert_paths", "client_cert_path"),
    "rank_reuse": ("reform", "spare_ranks"),
    "devices": ("spare_gpus", "node_grace"),
    "chaos": ("allow_chaos",),
}
#: By package: SGLang's flag that asks for it with a value above 1.
_COUNT_FLAGS = {"cluster": "--nnodes", "streams": "--tokenizer-worker-num"}
#: By package: the values that switch off what is on by default.
_OFF: dict[str, dict[str, Any]] = {
    "kv": {"keep_kv": "off", "shadow_memory": 0.0},
    "weights": {"trainer_members": "off"},
    "integrity": {"audit_share": 0.0},
    "devices": {"device_failover": "off"},
}
#: A warm standby shares the weights of the serving epoch, and sizes its KV pool like that epoch's.
_WARM_STANDBY_NEEDS = ("kv", "weights")


def plugins(kevlar: KevlarArgs) -> list[PreparationPlugin]:
    found: list[PreparationPlugin] = [AbsentFeatures([package for package in _FLAGS if not is_installed(package)])]
    if is_installed("weights"):  # before kv, whose stores leave host memory for the daemons
        from sglang_kevlar.weights.daemons.preparation import DaemonPreparation

        found.append(DaemonPreparation())
    if is_installed("kv"):
        from sglang_kevlar.kv.preparation import KVPreparation

        found.append(KVPreparation())
    if is_installed("cluster"):  # after kv, whose decisions the cluster passes on to groups that join
        from sglang_kevlar.cluster.preparation import ClusterPreparation

        found.append(ClusterPreparation())
    if is_installed("siblings"):  # after kv, which plans the stores
        from sglang_kevlar.siblings.preparation import SiblingsPreparation

        found.append(SiblingsPreparation())
    has_worker_certificates = bool(kevlar.ca_cert_paths or kevlar.client_cert_path)
    if is_installed("router") and (kevlar.has_external_workers or has_worker_certificates):
        from sglang_kevlar.router.token_mode.startup.preparation import RouterPreparation

        found.append(RouterPreparation())
    if is_installed("devices"):  # after the cluster, which says whether this host is a node
        from sglang_kevlar.devices.preparation import DevicesPreparation

        found.append(DevicesPreparation())
    return found


class AbsentFeatures(PreparationPlugin):
    """Refuses flags that ask for an absent feature, and switches off the absent features that are on by default."""

    def __init__(self, packages: Collection[str]) -> None:
        """``packages``: the feature packages that are not installed."""
        self._packages = packages

    def complete_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> KevlarArgs:
        off: dict[str, Any] = {}
        for package in self._packages:
            if flag := next(_flags_that_need(package, kevlar, request), None):
                raise LaunchRefusedError(f"{flag}: {_needs(package)}")
            off |= _OFF.get(package, {})
        return msgspec.structs.replace(kevlar, **off)

    def why_no_warm_standby(self, plan: LaunchPlan, launch: ResolvedLaunch) -> str | None:
        return next((f"it {_needs(package)}" for package in _WARM_STANDBY_NEEDS if package in self._packages), None)

    def why_no_reset(self) -> str:
        return f"it {_needs('rank_reuse')}" if "rank_reuse" in self._packages else ""


def _flags_that_need(package: str, kevlar: KevlarArgs, request: LaunchRequest) -> Iterator[str]:
    defaults = KevlarArgs()
    for field in _FLAGS[package]:
        if getattr(kevlar, field) not in (getattr(defaults, field), "off", 0):
            yield cli.option(field)
    if package == "router" and kevlar.only_routes:
        yield "--worker-groups 0"
    if (flag := _COUNT_FLAGS.get(package)) and given_flags.value(request.argv, flag) not in (None, "1"):
        yield flag


def _needs(package: str) -> str:
    return f"needs the package sglang_kevlar.{missing_package(package) or package}, which is not installed"
