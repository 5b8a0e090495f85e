"""--siblings in the frontend: builds the borrower and the lender, and tells them the state of this server."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import re
import socket
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from fastapi import FastAPI, Request, Response
from sglang.srt.managers.io_struct import PauseGenerationReqInput, ProfileReq
from sglang.srt.managers.tokenizer_manager import ServerStatus
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.cluster import wire
from sglang_kevlar.config import address_flags, keys
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import GroupSource
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import Event
from sglang_kevlar.http_common.service import Service
from sglang_kevlar.pod_protocol import handover
from sglang_kevlar.pod_protocol.request_report import FrontendRequests
from sglang_kevlar.pod_protocol.sibling_report import REPORT_FIELD, SiblingReport
from sglang_kevlar.server import middleware
from sglang_kevlar.server.control_requests import is_under_load
from sglang_kevlar.server.loads_reports import ReportInLoads
from sglang_kevlar.server.plugin import Frontend, ServerPlugin
from sglang_kevlar.siblings.adapter_ids import identify_loaded_adapters
from sglang_kevlar.siblings.borrower import Borrower
from sglang_kevlar.siblings.dialler import Dialler
from sglang_kevlar.siblings.handover import ServerHandover
from sglang_kevlar.siblings.handshake import Identity
from sglang_kevlar.siblings.kv_holders import KvHolders
from sglang_kevlar.siblings.lender import Lender
from sglang_kevlar.siblings.lent_requests import LentRequests
from sglang_kevlar.siblings.locations import Location
from sglang_kevlar.siblings.outputs import BorrowerMessages, LentOutputs
from sglang_kevlar.siblings.protection import Protection, SettledLines, describe, protection_of
from sglang_kevlar.siblings.protocol import DiscardKv, KeyKind
from sglang_kevlar.siblings.route import LendingRoute, Links
from sglang_kevlar.siblings.router_report import (
    ReportedFaults,
    ReportedHolder,
    has_failed_elsewhere,
    has_healthy_replica,
    longest_pause_s,
    offered_requests,
    request_reports,
    server_id,
)
from sglang_kevlar.siblings.source import Sibling, SiblingGroups
from sglang_kevlar.upstream import contract
from sglang_kevlar.weights.adapter_replay import ADAPTER_CHANGES
from sglang_kevlar.weights.server_plugin import WeightsPlugin

logger = logging.getLogger(__name__)

#: Lending stays suspended for this long, unless the first frontend renews that. It does at the second interval.
SUSPENSION_S, RENEWAL_INTERVAL_S = 3.0, 1.0
#: how long a control request waits for the replica to drop the requests that were handed back
HAND_BACK_TIMEOUT_S = 2.0
#: A busy frontend must not make the router's poll of another one time out.
OTHER_FRONTENDS_TIMEOUT_S = 0.25
#: how many addresses that are of no use the status lists
MAX_LISTED_REJECTIONS = 16
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)


class SiblingsPlugin(ServerPlugin, RequestHooks):
    def __init__(self, plan: LaunchPlan, paths: Paths, weights: WeightsPlugin | None) -> None:
        """``weights`` must come before this plugin in the list."""
        self._plan = plan
        self._paths = paths
        self._weights = weights
        #: until when this frontend lends nothing because of a control request (monotonic time)
        self._suspended_until = 0.0
        #: Until when a pause that has recalled the borrowed requests keeps them here. The pause itself begins later.
        self._recalled_until = 0.0
        #: in the first frontend, while a control request lasts: when the suspension is renewed
        self._renew_at: float | None = None
        #: the wire ids of handed-back requests that a replica may still be running
        self._ending: set[str] = set()
        self._has_ended = asyncio.Event()
        self._protection_lines = SettledLines()

    # ---- construction ----------------------------------------------------------------------------------------------

    def group_source(self, server_args: ServerArgs, on_event: Callable[[Event], None]) -> GroupSource:
        args = self._plan.kevlar
        assert args.siblings is not None
        self._own = _identity(self._plan, server_args)
        names, has_tls = address_flags.sibling_addresses(args.siblings), bool(server_args.ssl_certfile)
        self._dialler = Dialler(names, self._own, server_args.host, server_args.port, has_tls, args.lease)
        self._source = SiblingGroups(args, on_event, self._dialler.dial, BorrowerMessages())
        self._dialler.source = self._source
        if args.sends_kv_to_siblings and self._plan.stores:
            self._source.neighbours.location = self._own.location
        return self._source

    def attach(self, frontend: Frontend) -> None:
        failover, source = frontend.failover, self._source
        self._frontend = frontend
        self._failover = failover
        self._server = server_id(self._plan.launch_id)
        flags = {} if self._plan.configuration is None else self._plan.configuration.tensor_settings()
        self._kv = KvHolders(failover, source, self._exchanges_kv, flags)
        if frontend.manager.enable_lora and contract.holds("adapter-copies"):
            identify_loaded_adapters(frontend.manager)
        requests = LentRequests(frontend.manager, failover)
        self._lender = Lender(
            failover,
            requests.open,
            self._kv.stores_of,
            self._why_not_lend,
            self._server,
            frontend.manager.serve_as_peer,
            lends_marked=self._plan.kevlar.on_corruption == "report",
        )
        self._borrower = Borrower(
            failover, source, self._why_not_borrow, self._kv.holder_for, self._on_approximate, has_failed_elsewhere
        )
        self._holder = ReportedHolder(failover, source)
        self._faults = ReportedFaults(failover, source, shows_causes=not self._plan.kevlar.admin_port)
        outputs = LentOutputs(failover, self._lender)
        failover.hooks += [self._borrower, self._lender, outputs, self._kv, self._holder, self._faults, self]
        failover.discards.pass_on = frontend.manager.discard_replicated_kv
        lease_s = self._plan.kevlar.lease
        self._links = Links(self._lender, self._own, lease_s, source.neighbours, self._discard_kv)
        self._handover = ServerHandover(failover.groups.send_backlog, lambda: len(failover.journal))

    def add_routes(self, app: FastAPI) -> None:
        async def hand_over(request: Request) -> Response:
            return await self._handover.respond(request)

        app.add_api_route(handover.PATH, hand_over, methods=["GET"], include_in_schema=False)

    def wrap_app(self, app: FastAPI) -> None:
        middleware.add_outermost(app, ReportInLoads, REPORT_FIELD, self._report)
        middleware.add_outermost(app, LendingRoute, self._links)

    def services(self) -> Sequence[Service]:
        return [self._dialler]

    def begin_drain(self) -> None:
        self._lender.review()
        self._links.close()
        self._handover.begin_shutdown()

    def admits_during_drain(self, headers: Sequence[tuple[bytes, bytes]]) -> bool:
        return self._handover.admits(headers)

    def count_draining(self) -> int:
        return int(self._handover.delays_exit)

    async def end_drain(self) -> None:
        self._handover.close()

    # ---- when this server neither lends nor borrows ----------------------------------------------------------------

    def _is_changed(self) -> bool:
        return self._weights is not None and self._weights.admin.changes.has_changed_model

    def _exchanges_kv(self) -> bool:
        return self._plan.kevlar.sends_kv_to_siblings and not self._is_changed()

    def _why_not_borrow(self) -> str:
        """As a clause about this server, which its siblings show too."""
        manager = self._frontend.manager
        if manager.server_status == ServerStatus.Starting:
            return "it is starting"  # a sibling must not hide a replica that crashes in its warm-up
        if self._is_changed():
            return "its weights or settings were changed at run time"
        if manager.is_pause or self._frontend.control.paused or self._recalled_until:
            return "it is paused"
        if self._weights is not None and self._weights.admin.changes.released:
            return "its memory is released"
        return ""

    def _why_not_lend(self) -> str:
        if self._frontend.manager.gracefully_exit:
            return "it is shutting down"
        is_suspended = clock.monotonic() < self._suspended_until
        return self._why_not_borrow() or ("it runs an admin call" if is_suspended else "")

    # ---- control requests ------------------------------------------------------------------------------------------

    async def before_control(self, request: object) -> None:
        # An unload has waited for the lent requests that use its adapter.
        spares_requests = is_under_load(request) or isinstance(request, (ProfileReq, *ADAPTER_CHANGES))
        if not spares_requests and not wire.reads(request):
            self._renew_at = clock.monotonic() + RENEWAL_INTERVAL_S
            await self._suspend_all(recalls=isinstance(request, PauseGenerationReqInput) and request.mode != "abort")

    async def _suspend_all(self, recalls: bool = False) -> None:
        others = self._frontend.manager.others
        elsewhere = [] if others is None else [others.too("suspend_lending", recalls)]
        await asyncio.gather(self.suspend_lending(recalls), *elsewhere)

    async def suspend_lending(self, recalls: bool) -> None:
        """Hand the lent requests back. ``recalls``: also take this server's requests off its siblings."""
        self._suspended_until = clock.monotonic() + SUSPENSION_S
        self._ending |= self._lender.wire_rids()
        self._lender.review()
        if recalls:
            self._recalled_until = self._suspended_until
            await self._borrower.recall()
        self._has_ended.clear()
        if self._ending:  # SGLang refuses a flush while any request runs
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._has_ended.wait(), HAND_BACK_TIMEOUT_S)
            self._ending.clear()

    def on_unjournaled_output(self, wire_rid: str, message: Any, row: int | None) -> None:
        if wire_rid in self._ending and (row is None or message.finished_reasons[row] is not None):
            self._ending.remove(wire_rid)
            if not self._ending:
                self._has_ended.set()

    async def poll(self) -> None:
        self._log_protection()
        if 0 < self._recalled_until <= clock.monotonic():
            self._recalled_until = 0.0
            async with self._failover.lock:
                self._failover.dispatcher.pump()
        if self._renew_at is None or clock.monotonic() < self._renew_at:
            return
        self._renew_at = None
        if not self._frontend.control.is_idle():
            self._renew_at = clock.monotonic() + RENEWAL_INTERVAL_S
            self._failover.spawn(self._suspend_all())

    # ---- corrupt KV ------------------------------------------------------------------------------------------------

    def discard_replicated_kv(self) -> None:
        """A holder may have copied this server's KV into its pool. It tells no further server in turn."""
        if not self._plan.kevlar.sends_kv_to_siblings:
            return
        for sibling in self._source.linked():
            if sibling.link is not None and sibling.is_connected and sibling.has_held_kv:
                sibling.link.send(DiscardKv())

    def _discard_kv(self, name: str) -> None:
        self._failover.discards.request(clock.monotonic(), f"Sibling {name} has found its KV corrupt", is_own=False)

    # ---- status and metrics ----------------------------------------------------------------------------------------

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        if (channel := self._failover.groups.borrowed.get(request.attempt.group)) is not None:
            self._failover.events.borrowed(request.entry.rid, channel.place.name)

    def _on_approximate(self, request: InFlight, why: str) -> None:
        self._failover.events.approximate(request.entry.rid, why, first=True)

    def _count_borrowed(self) -> dict[str, int]:
        requests_on = self._failover.groups.router.requests_on
        return {sibling.name: requests_on(sibling.id) for sibling in self._source.linked() if sibling.lends}

    def _count_usable(self) -> int:
        if self._why_not_borrow():
            return 0
        return sum(1 for each in self._source.linked() if each.lends and not self._borrower.why_unusable(each))

    def _protection(self) -> Protection:
        groups, source = self._failover.groups, self._source
        holders = set(map(groups.shadow_holder, groups.channels))
        # Replicas of one server hold each other's KV, which is no safer than with a sibling on their node.
        locations = dict.fromkeys(groups.channels, self._own.location)
        locations |= {sibling.id: source.location_of(sibling) for sibling in source.linked()}
        return protection_of(
            self._own.location,
            has_replica=groups.router.any_serves(),
            has_lender=self._count_usable() > 0,
            shares_kv=self._exchanges_kv(),
            kv_holder=next((location for group, location in locations.items() if group in holders), None),
        )

    def _log_protection(self) -> None:
        manager, groups = self._frontend.manager, self._failover.groups
        if manager.server_status == ServerStatus.Starting or manager.gracefully_exit:
            return
        protection = self._protection()
        holders = set(map(groups.shadow_holder, groups.channels))
        names = (sibling.name for sibling in self._source.linked() if sibling.id in holders)
        if protection == "no_sibling":
            reason = self._why_not_borrow() or "no sibling can run its requests, and `ctl status` says why"
        else:
            reason = self._why_no_kv_holder()
        line = describe(protection, next(names, "another replica"), reason)
        if self._protection_lines.is_due(line, clock.monotonic()):
            is_as_configured = protection in ("protected", "kv_not_shared")
            logger.log(logging.INFO if is_as_configured else logging.WARNING, "%s", line)

    def update_metrics(self) -> None:
        metrics = self._frontend.metrics
        metrics.siblings(self._count_usable(), self._count_borrowed(), self._lender.count_requests())
        metrics.conditions("sibling_protection", {(self._protection(),)})

    def requests_for_router(self) -> FrontendRequests:
        self._handover.on_router_poll()
        reports = request_reports(self._failover, self._borrower.report_on)
        offered = offered_requests(self._failover, self._borrower.has_lender())
        return FrontendRequests(reports, offered, self._faults.reports(), longest_pause_s(self._failover))

    async def _requests_of_other_frontends(self) -> list[FrontendRequests]:
        if (others := self._frontend.manager.others) is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(OTHER_FRONTENDS_TIMEOUT_S):
                    return [*(await others.call_others("requests_for_router")).values()]
        return []

    async def _report(self) -> SiblingReport:
        parts = [*await self._requests_of_other_frontends(), self.requests_for_router()]
        groups = self._failover.groups
        loads = map(groups.router.load_of, groups.channels)
        return SiblingReport(
            server=self._server,
            holder=self._holder.server,
            promotion_token_s=max((load.promotion_token_s for load in loads), default=0.0),
            is_healthy=has_healthy_replica(self._failover),
            is_leaving=self._frontend.manager.gracefully_exit,
            host="" if self._plan.kevlar.admin_port else self._own.location.node,
            protection="" if self._plan.kevlar.admin_port else self._protection(),
            requests={name: report for part in parts for name, report in part.reports.items()},
            offered=[name for part in parts for name in part.offered],
            faults=[fault for part in parts for fault in part.faults],
            longest_pause_s=max((part.longest_pause_s for part in parts if part.longest_pause_s), default=None),
        )

    def status(self) -> dict[str, Any]:
        linked = [self._describe(sibling) for sibling in self._source.linked()]
        rejections = self._source.neighbours.rejections
        unused = sorted(rejections.keys() - {each["address"] for each in linked})[:MAX_LISTED_REJECTIONS]
        lent = self._lender.count_requests()
        siblings = {
            "name": self._own.name,
            **_describe_location(self._own.location),
            "key": self._own.key_kind,
            "protection": self._protection(),
            "listed": len(self._source.neighbours.listed),
            "why_not_borrowing": self._why_not_borrow() or None,
            "why_not_lending": self._lender.why_not() or None,
            "why_no_kv_holder": self._why_no_kv_holder() or None,
            "borrows_from": linked,
            "lends_to": [{"name": name, "requests": requests} for name, requests in sorted(lent.items())],
            "unused": [{"address": address, "reason": rejections[address].reason} for address in unused],
        }
        return {"siblings": siblings}

    def _why_no_kv_holder(self) -> str:
        """Why a running replica's KV is only in this server, although a sibling should get it."""
        groups = self._failover.groups
        for group, channel in groups.channels.items() if self._exchanges_kv() else ():
            if groups.shadow_holder(group) is None:
                return self._kv.why_no_holder(channel)
        return ""

    def _describe(self, sibling: Sibling) -> dict[str, Any]:
        groups = self._failover.groups
        return {
            "name": sibling.name,
            "address": sibling.address,
            **_describe_location(self._source.location_of(sibling)),
            "group": sibling.id,
            "reason": sibling.reason or self._borrower.why_unusable(sibling) or None,
            "requests": groups.router.requests_on(sibling.id),
            "holds_kv": sibling.id in map(groups.shadow_holder, groups.channels),
        }


def _describe_location(location: Location) -> dict[str, str | None]:
    return {"host": location.node or None, "zone": location.zone or None}


def _identity(plan: LaunchPlan, server_args: ServerArgs) -> Identity:
    assert plan.configuration is not None
    kind: KeyKind = "no key"
    key = b""
    if (cluster_key := keys.load(plan.kevlar.cluster_key_file)) is not None:
        kind, key = "cluster key", cluster_key.secret
    elif server_args.api_key:
        kind, key = "API key", server_args.api_key.encode()
    host = re.sub(r"[^\w.-]", "-", socket.gethostname())[:200]
    at_start = _certificate_digests(server_args.ssl_certfile)

    def certificates() -> list[bytes]:
        """The file may have been renewed, and the server may or may not have read it again."""
        return [*at_start, *_certificate_digests(server_args.ssl_certfile)]

    location = Location(plan.kevlar.host_label or "", _boot_digest(), plan.kevlar.zone or "")
    return Identity(f"{host}:{server_args.port}", plan.launch_id, plan.configuration, kind, key, certificates, location)


def _boot_digest() -> str:
    """Empty if the kernel does not say."""
    try:
        return hashlib.sha256(Path("/proc/sys/kernel/random/boot_id").read_bytes()).hexdigest()[:16]
    except OSError:
        return ""


def _certificate_digests(path: str | None) -> list[bytes]:
    """That of the file's first certificate, which is the server's own. Empty if it cannot be read."""
    try:
        found = _CERTIFICATE.search(Path(path).read_text(encoding="ascii", errors="replace")) if path else None
        return [] if found is None else [hashlib.sha256(ssl.PEM_cert_to_DER_cert(found.group())).digest()]
    except (OSError, ValueError):
        return []
