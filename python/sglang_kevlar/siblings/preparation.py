"""The siblings' share of the preparation of a launch. What does not work with siblings serves without them."""

from __future__ import annotations

import logging

import msgspec

from sglang_kevlar.config import keys
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest, PreparationPlugin, ResolvedLaunch
from sglang_kevlar.upstream import contract

logger = logging.getLogger(__name__)


class SiblingsPreparation(PreparationPlugin):
    def __init__(self) -> None:
        self._has_cluster_key = False
        #: why KV stays on this server; empty if it does not
        self._why_kv_is_local = ""

    def complete_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> KevlarArgs:
        if kevlar.siblings is None:
            return kevlar
        if request.join is not None:  # the variable of a multi-node server, whose frontend has said so
            return msgspec.structs.replace(kevlar, siblings=None)
        if obstacle := _obstacle(kevlar):
            return _without_siblings(kevlar, obstacle)
        self._has_cluster_key = keys.load(kevlar.cluster_key_file) is not None
        self._why_kv_is_local = _why_kv_is_local(kevlar, self._has_cluster_key)
        return msgspec.structs.replace(kevlar, sibling_kv="off") if self._why_kv_is_local else kevlar

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        if plan.kevlar.siblings is None:
            return plan
        if not contract.holds("siblings"):
            obstacle = "this SGLang release lacks what siblings need"
            return msgspec.structs.replace(plan, kevlar=_without_siblings(plan.kevlar, obstacle))
        try:
            own = _configuration_of(launch)
        except OSError as error:
            obstacle = f"the model's files cannot be read: {error}"
            return msgspec.structs.replace(plan, kevlar=_without_siblings(plan.kevlar, obstacle))
        self._announce(plan, has_api_key=bool(launch.server_args.api_key))
        return msgspec.structs.replace(plan, configuration=own)

    def _announce(self, plan: LaunchPlan, has_api_key: bool) -> None:
        if not plan.stores:
            kv = "KV cache replication is off, so a sibling recomputes the context of each request"
        elif self._why_kv_is_local:
            kv = f"KV stays on this server ({self._why_kv_is_local}), so a sibling recomputes each context"
        elif plan.kevlar.worker_groups > 1:
            kv = "KV is replicated between this server's groups, and over the network to a sibling if one is left"
        else:
            kv = "KV is replicated to a sibling over the network, or to this server's own store while none serves"
        logger.info("Siblings: %s. %s.", plan.kevlar.siblings, kv)
        if not self._has_cluster_key and not has_api_key:
            logger.warning(
                "Siblings cannot prove who they are, so prompts go to any server with equal flags that --siblings "
                "lists. Give all of them a cluster key (%s) or --api-key.",
                keys.ENVIRONMENT,
            )


def _configuration_of(launch: ResolvedLaunch) -> Configuration:
    """What siblings must have in common. Raises OSError."""
    from sglang_kevlar.cluster import configuration  # these import SGLang
    from sglang_kevlar.siblings.adapter_ids import identify_start_adapters

    has_portable_ids = contract.holds("adapter-copies")
    if has_portable_ids:
        identify_start_adapters(launch.server_args)
    own = configuration.of(launch.server_args, adapters_folder=launch.paths.adapters)
    return own.without_adapters() if has_portable_ids else own


def _obstacle(kevlar: KevlarArgs) -> str:
    obstacles = {
        "a router has no replica to lend": kevlar.only_routes,
        "replicas on other hosts (--nnodes, --listen) are not lent": kevlar.listen is not None,
        "external workers (--worker-urls) are not lent": bool(kevlar.worker_urls),
        "prefill and decode groups (--prefill-groups) are not lent": bool(kevlar.prefill_groups),
    }
    return next((obstacle for obstacle, holds in obstacles.items() if holds), "")


def _without_siblings(kevlar: KevlarArgs, obstacle: str) -> KevlarArgs:
    logger.warning("--siblings has no effect: %s. This server neither lends nor borrows.", obstacle)
    return msgspec.structs.replace(kevlar, siblings=None, fleet=kevlar.fleet or "on")


def _why_kv_is_local(kevlar: KevlarArgs, has_cluster_key: bool) -> str:
    lacks_address = kevlar.shadow_transport == "mooncake" and kevlar.advertise is None
    reasons = {
        "--sibling-kv off": kevlar.sibling_kv == "off",
        "there is no cluster key": not has_cluster_key,
        "--shadow-transport mooncake needs --advertise": lacks_address,
    }
    return next((reason for reason, holds in reasons.items() if holds), "")
