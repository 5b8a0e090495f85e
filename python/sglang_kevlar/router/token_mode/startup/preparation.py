"""The router's share of the preparation of a launch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import msgspec

from sglang_kevlar.config import given_flags
from sglang_kevlar.config.address_flags import usable_key
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.config.start_summary import router_summary
from sglang_kevlar.router.token_mode.startup import plan as frontend_plan
from sglang_kevlar.router.token_mode.startup.worker_flags import Frontend
from sglang_kevlar.router.workers import probe, tls
from sglang_kevlar.router.workers.discovery.kubernetes_api import why_not_in_cluster
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest, Parse, PreparationPlugin, ResolvedLaunch


class RouterPreparation(PreparationPlugin):
    """Checks how external workers are reached. A launch that only routes takes its settings from the first worker."""

    def __init__(self) -> None:
        #: None unless the launch only routes
        self._launch: tuple[KevlarArgs, LaunchRequest] | None = None
        #: None unless a launch that only routes has --worker-urls
        self._probe: probe.FirstWorkerProbe | None = None
        #: set by `choose_argv` for a launch that only routes
        self._frontend: Frontend | None = None

    def check_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> None:
        key = set_up_access(kevlar, request.argv)
        if kevlar.service_discovery and (problem := why_not_in_cluster()):
            raise LaunchRefusedError(problem)
        if kevlar.only_routes:
            probe.write_log()
            self._launch = kevlar, request
            if kevlar.worker_urls:
                ask = partial(probe.server_info, model_id=kevlar.model_id)
                self._probe = probe.FirstWorkerProbe(kevlar.worker_urls, key, ask)

    def choose_argv(self, argv: list[str], parse: Parse) -> list[str]:
        if self._launch is None:
            return argv
        kevlar, request = self._launch
        first = self._probe.wait if self._probe else lambda: _wait_for_registration(kevlar, request, parse)
        self._frontend = frontend_plan.decide(first, argv, parse)
        return self._frontend.argv

    def leaves_model_to_workers(self) -> bool:
        """A router follows the rollouts of its workers."""
        return self._launch is not None

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        if self._frontend is None:
            return plan
        return msgspec.structs.replace(
            plan,
            model_files="",
            unread=self._frontend.unread,
            init_info=self._frontend.init_info,
            worker_settings=self._frontend.settings,
            has_own_limits=self._frontend.has_own_limits,
            has_own_settings=self._frontend.has_own_settings,
        )

    def summary(self) -> str | None:
        if self._launch is None:
            return None
        kevlar, _ = self._launch
        return router_summary(kevlar)


def set_up_access(kevlar: KevlarArgs, argv: Sequence[str]) -> str | None:
    """Load the certificates for external workers, and return their API key. Raises LaunchRefusedError."""
    key = kevlar.worker_api_key or given_flags.key(argv, "api_key")
    if kevlar.has_external_workers and (problem := usable_key(key or None)):
        raise LaunchRefusedError(f"--api-key, which is sent to the workers, {problem}")
    tls.use(kevlar)
    if problem := tls.problem(kevlar):
        raise LaunchRefusedError(problem)
    return key


def check_can_wait(has_http2: bool) -> None:
    """For a router that is started without a worker. Raises LaunchRefusedError."""
    if has_http2:
        raise LaunchRefusedError("--enable-http2: needs a server that is there at the start (--worker-urls)")


def _wait_for_registration(kevlar: KevlarArgs, request: LaunchRequest, parse: Parse) -> Mapping[str, probe.ServerInfo]:
    """Wait for the first worker of a router that was started without any."""
    from sglang_kevlar.router.token_mode.startup import waiting  # imports SGLang

    server_args = frontend_plan.as_router(request.argv, parse)
    check_can_wait(server_args.enable_http2)
    return waiting.first_server(kevlar, request.paths, request.sockets, server_args)
