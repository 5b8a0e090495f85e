"""Detects workers that run a different SGLang release than the router. Clients get the API of the router's release."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.router.workers import tls
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.probe import NotReadyError, UnusableWorkerError, server_info
from sglang_kevlar.upstream.releases import SUPPORTED

#: Names the router's release, on responses that the router's SGLang wrote for workers of a different release.
HEADER = "x-kevlar-sglang-version"
#: How long ``--check`` waits for a worker.
CHECK_TIMEOUT_S = 2.0


def mismatch(own: str, info: Mapping[str, Any]) -> str:
    """How a worker's API differs from that of the ``own`` release, and what to do; empty if it does not.

    ``info``: the worker's ``/server_info``.
    """
    release, gets = str(info.get("version")), f"clients get the API of the router's SGLang {own}"
    if info.get("frontend") == "rust":
        return f"workers run SGLang's Rust server, but {gets}, whose server is the Python one"
    if release.partition("+")[0] == own.partition("+")[0]:
        return ""
    if release in SUPPORTED:
        return f"workers run SGLang {release}, but {gets}; run sglang-kevlar install-engine --sglang {release}"
    return f"workers run SGLang {release}, but {gets}; a router can match {', '.join(SUPPORTED)}"


def check(own: str, args: KevlarArgs, api_key: str | None) -> list[str]:
    """A line for each worker of ``--worker-urls`` that runs now, and whose release is not the ``own`` one."""

    async def line(url: str) -> str:
        http = WorkerHttp(url, args.worker_api_key or api_key)
        try:
            why = mismatch(own, await asyncio.wait_for(server_info(http), CHECK_TIMEOUT_S))
        except (NotReadyError, UnusableWorkerError, OSError):
            return ""  # flags are also checked where no worker runs
        finally:
            http.close()
        return why and f"{url}: {why}"

    async def lines() -> list[str]:
        return [each for each in await asyncio.gather(*map(line, args.worker_urls)) if each]

    tls.use(args)
    return asyncio.run(lines())
