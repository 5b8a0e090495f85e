"""Requests that show whether an external worker can serve: its health check, its readiness, and a generated token."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Container
from contextlib import suppress

from sglang_kevlar.pod_protocol.outage import NO_REPLICA_FIELD
from sglang_kevlar.router.workers import shutdown
from sglang_kevlar.router.workers.http import WorkerHttp, parsed
from sglang_kevlar.router.workers.model_info import MODEL_INFO_PATHS, ModelInfo
from sglang_kevlar.router.workers.probe import PROBE_INTERVAL_S, PROBE_TIMEOUT_S, SERVER_INFO_PATHS
from sglang_kevlar.router.workers.server_info import ServerFacts

#: The ids of the requests with which a silent worker is probed begin with this.
PROBE_RID_PREFIX = "kevlar-probe-"
#: SGLang's health check takes a second on an idle worker.
PAUSE_PROBE_S = 3.0
_NGINX_503 = b"<center><h1>503 Service Temporarily Unavailable</h1></center>"


async def generates_tokens(http: WorkerHttp, facts: ServerFacts, passing: Container[int] = (200,)) -> bool:
    """Whether the worker generates a token on request. ``passing``: the statuses that count as a token.

    A busy scheduler passes SGLang's health check by itself, even if the detokenizer hangs. So the health check decides
    only for a worker that does not generate alone, or that refuses the request.
    """
    if not (facts.worker_type or facts.info.get("is_embedding")):
        body = {"input_ids": [0], "sampling_params": {"max_new_tokens": 1, "temperature": 0}, "log_metrics": False}
        try:
            rid = f"{PROBE_RID_PREFIX}{uuid.uuid4().hex}"
            if (await http.ask("/generate", body={**body, "rid": rid}, seconds=PROBE_TIMEOUT_S))[0] in passing:
                return True
        except OSError:
            return False
    return await is_healthy(http, passing)


async def may_be_throttled(http: WorkerHttp, seconds: float) -> bool:
    """Whether a poll passes after all, or gets the page with which nginx enforces `limit_req` and `limit_conn`.

    ingress-nginx sends the same page for a Service without endpoints. Envoy's and HAProxy's 503 differ from it.
    """
    try:
        async with asyncio.timeout(seconds), http.stream(MODEL_INFO_PATHS[0], may_use_reserve=True) as (status, reply):
            body = await reply.read()
    except OSError:
        return False
    return ModelInfo.of(status, parsed(body)) is not None or (status == 503 and _NGINX_503 in body)


async def is_healthy(http: WorkerHttp, passing: Container[int] = (200,)) -> bool:
    try:
        return (await http.ask("/health_generate", seconds=PROBE_TIMEOUT_S))[0] in passing
    except OSError:
        return False


async def is_paused(http: WorkerHttp) -> bool:
    """Whether an unready worker is paused: it holds new requests back while its scheduler responds.

    SGLang reports a pause nowhere. A worker that is shutting down fails the health check immediately, and
    ``/server_info`` needs the scheduler.
    """
    with suppress(OSError):
        try:
            await http.ask("/health_generate", seconds=PAUSE_PROBE_S)
        except TimeoutError:
            await shutdown.check_responds(http, PAUSE_PROBE_S)
            has_scheduler = (await http.ask(*SERVER_INFO_PATHS, seconds=PAUSE_PROBE_S))[0] == 200
            # The pause may have ended during the health check.
            return has_scheduler and (await http.ask("/ready", seconds=PAUSE_PROBE_S))[0] == 503
    return False


async def readiness(http: WorkerHttp, timeout_s: float) -> tuple[int, float | None]:
    """The status of ``/ready``, and for how long the worker has had no replica, if it says so. Raises OSError."""
    status, content = await http.ask("/ready", seconds=timeout_s)  # older releases lack this route
    lost_for_s = content.get(NO_REPLICA_FIELD) if status == 503 and isinstance(content, dict) else None
    return status, lost_for_s if isinstance(lost_for_s, int | float) else None


async def server_info_failure(http: WorkerHttp, timeout_s: float) -> int | None:
    """The poll of a worker whose proxy does not forward ``/model_info``: None if it passes, or else its status.

    Raises OSError.
    """
    if await shutdown.may_be_shutting_down(http, timeout_s):
        return None
    try:
        status, content = await http.ask(*SERVER_INFO_PATHS, seconds=timeout_s)
    except TimeoutError:
        return None  # the route needs the scheduler, which may be in a long prefill
    return status if ModelInfo.of(status, content) is None else None


async def wait_for_replica(http: WorkerHttp, timeout_s: float) -> None:
    """Returns when the worker has a replica again, or does not respond."""
    with suppress(OSError):
        while True:
            _, lost_for_s = await readiness(http, timeout_s)
            if lost_for_s is None:
                return
            await asyncio.sleep(PROBE_INTERVAL_S)
