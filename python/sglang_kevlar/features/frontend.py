"""The features of a frontend process, as a list of `ServerPlugin`.

The imports are inside the functions, because a feature's package may be absent, and because they import SGLang.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.features import is_installed

if TYPE_CHECKING:
    from sglang_kevlar.cluster.server_plugin import ClusterPlugin
    from sglang_kevlar.server.failover import MakeHooks
    from sglang_kevlar.server.plugin import ServerPlugin
    from sglang_kevlar.weights.server_plugin import WeightsPlugin


def plugins(plan: LaunchPlan, paths: Paths) -> list[ServerPlugin]:
    """The plugins that the flags ask for. Their order is that of routes, middleware, request hooks and startup."""
    from sglang_kevlar.features.messages import wire_types
    from sglang_kevlar.worker.messages import register_wire_types

    register_wire_types(*wire_types())
    args = plan.kevlar
    found: list[ServerPlugin] = []
    weights = cluster = integrity = devices = None
    if is_installed("kv"):
        from sglang_kevlar.kv.server_plugin import KvPlugin

        found.append(KvPlugin(plan, paths))
    if is_installed("weights"):
        from sglang_kevlar.weights.server_plugin import WeightsPlugin

        found.append(weights := WeightsPlugin(plan, paths))
    if is_installed("cluster") and args.listen is not None:
        from sglang_kevlar.cluster.server_plugin import ClusterPlugin

        found.append(cluster := ClusterPlugin(plan))
    if is_installed("streams"):
        found += _stream_plugins(plan, paths, weights, cluster)
    if is_installed("integrity"):
        from sglang_kevlar.integrity.server_plugin import IntegrityPlugin

        found.append(integrity := IntegrityPlugin(plan, paths))
    if args.has_external_workers:
        from sglang_kevlar.router.server_plugin import RouterPlugin

        assert integrity is not None, "the router compares its workers through the integrity package"
        found.append(RouterPlugin(plan, paths, integrity))
    if args.only_routes:
        from sglang_kevlar.router.token_mode.server_plugin import TokenModePlugin

        found.append(TokenModePlugin(args))
    if args.siblings is not None:
        from sglang_kevlar.siblings.server_plugin import SiblingsPlugin

        found.append(SiblingsPlugin(plan, paths, weights))
    if is_installed("devices") and not args.only_routes:
        from sglang_kevlar.devices.server_plugin import DevicesPlugin

        found.append(devices := DevicesPlugin(plan, paths, weights))
        if cluster is not None and devices.is_active:
            cluster.on_devices = devices.on_remote_report
    if not args.only_routes:
        from sglang_kevlar.server.feature_switches import SwitchesPlugin
        from sglang_kevlar.server.fleet import FleetPlugin, OutagePlugin

        found.append(SwitchesPlugin(paths) if devices is None else SwitchesPlugin(paths, devices.has_doubtful_device))
        # First, so that it marks a call before another plugin lets the call wait.
        found.insert(0, FleetPlugin(args) if args.in_fleet else OutagePlugin())
    return found


def _stream_plugins(
    plan: LaunchPlan, paths: Paths, weights: WeightsPlugin | None, cluster: ClusterPlugin | None
) -> list[ServerPlugin]:
    from sglang_kevlar.streams.peers.server_plugin import PeersPlugin
    from sglang_kevlar.streams.resumable.registry import ResumableStreams
    from sglang_kevlar.streams.resumable.server_plugin import ResumableStreamsPlugin
    from sglang_kevlar.streams.shared_port.server_plugin import SharedPortPlugin

    runs = ResumableStreams(plan.kevlar.stream_retention, plan.kevlar.stream_memory << 20)
    found: list[ServerPlugin] = [ResumableStreamsPlugin(runs)]
    if not plan.kevlar.only_routes and (key := keys.load(plan.kevlar.cluster_key_file)) is not None:
        from sglang_kevlar.streams.carried.server_plugin import CarriedRecordsPlugin

        adapter_identity = (lambda _: None) if weights is None else weights.adapter_identity
        found.append(CarriedRecordsPlugin(key.secret, adapter_identity))
    if plan.frontends > 1:
        assert weights is not None, "the frontends of a launch share the update log"
        found.append(SharedPortPlugin(plan, paths, weights))
    if plan.frontends > 1 or (cluster is not None and plan.kevlar.frontend_name is not None):
        found.append(PeersPlugin(plan, paths, runs, cluster))
    return found


def request_hooks(paths: Paths) -> list[MakeHooks]:
    """The request hooks of all features, for a failover actor that runs without a tokenizer manager."""
    from sglang_kevlar.kv.server_plugin import kv_request_hooks
    from sglang_kevlar.router.token_mode.resume.hooks import ExternalWorkerHooks
    from sglang_kevlar.streams.resumable.hooks import ResumableStreamHooks

    return [*kv_request_hooks(paths), ResumableStreamHooks, ExternalWorkerHooks]
