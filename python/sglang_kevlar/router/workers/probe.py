"""Fetches ``/server_info`` from external workers. A frontend needs it before it can start.

Workers and frontend may start in any order, so `FirstWorkerProbe` waits for the first worker. It fails immediately
where waiting would not help.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, TypeAlias

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_limits import GroupLimits
from sglang_kevlar.router.workers import own_trouble, shutdown
from sglang_kevlar.router.workers.http import NotHttpError, WorkerHttp

logger = logging.getLogger(__name__)

#: A worker's ``/server_info``: its resolved flags, under the names of SGLang's ``ServerArgs``.
ServerInfo: TypeAlias = dict[str, Any]

#: The second is the older name, which not all versions have.
SERVER_INFO_PATHS = ("/server_info", "/get_server_info")
#: Timeout of a probe. SGLang gets part of the response from its scheduler, which may be in a long prefill.
PROBE_TIMEOUT_S = 60.0
#: Interval between two probes of an unreachable worker.
PROBE_INTERVAL_S = 0.5
#: How long to wait for the other workers once the first has responded.
GRACE_PERIOD_S = 1.0
#: Interval between log lines that name the workers which the frontend is waiting for.
LOG_INTERVAL_S = 30.0


def write_log() -> None:
    """Enable this module's log before SGLang configures logging, which it does only once its arguments are known."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("[%(asctime)s] %(message)s", "%Y-%m-%d %H:%M:%S"))
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)


class NotReadyError(Exception):
    """The worker does not respond yet. The message follows the worker's URL, as in "is unreachable"."""


class NotAskedError(NotReadyError):
    """The router lacks what it needs to ask the worker, or a proxy's rate limit has refused it."""


class ShuttingDownError(NotReadyError):
    """The worker was not asked, because that could hold up its shutdown (`shutdown`)."""


class UnusableWorkerError(Exception):
    """The address has no usable SGLang server, and waiting will not help. The message follows the worker's URL."""


async def server_info(http: WorkerHttp, model_id: str | None = None, checks_shutdown: bool = False) -> ServerInfo:
    """Fetch a worker's ``/server_info``. Raises NotReadyError, UnusableWorkerError.

    ``model_id``: --model-id. ``checks_shutdown``: for a server that has answered before. A new one is asked during its
    warmup too, which looks like a shutdown.
    """
    try:
        if checks_shutdown and await shutdown.may_be_shutting_down(http, PROBE_TIMEOUT_S):
            raise ShuttingDownError("is shutting down or warming up")
        status, info = await http.ask(*SERVER_INFO_PATHS, seconds=PROBE_TIMEOUT_S)
    except OSError as error:
        raise await connection_error(http, error) from None
    if status in (401, 403):
        needed = "a different API key" if http.key else "an API key"
        raise UnusableWorkerError(f"requires {needed}: set --worker-api-key, or --api-key if clients send it")
    if status == 429:
        raise NotAskedError(f"returned status {status}")
    if status not in (200, 404):
        raise NotReadyError(f"returned status {status}")
    if status == 404 or not isinstance(info, dict) or not isinstance(info.get("model_path"), str):
        raise UnusableWorkerError(f"responds, but is not an SGLang server (GET {SERVER_INFO_PATHS[0]})")
    if model_id not in (None, served_name(info)):
        raise UnusableWorkerError(f"serves {served_name(info)}, but --model-id is {model_id}")
    return info


def served_name(info: ServerInfo) -> str:
    return str(info.get("served_model_name") or info["model_path"])


async def connection_error(http: WorkerHttp, error: OSError) -> NotReadyError | UnusableWorkerError:
    if shortage := own_trouble.shortage(error):
        return NotAskedError(f"cannot be asked, because {shortage}")
    if problem := own_trouble.certificate_problem(error):
        return UnusableWorkerError(problem)
    if isinstance(error, ssl.SSLError):
        return UnusableWorkerError("does not speak HTTPS; use http://")
    if isinstance(error, ConnectionResetError) and http.url.startswith("https:"):
        return NotReadyError("closes the connection; if it requires a client certificate, check --client-cert-path")
    if isinstance(error, NotHttpError | ConnectionResetError) and await http.speaks_tls():
        return UnusableWorkerError("speaks HTTPS; use https://")
    if isinstance(error, NotHttpError):
        return UnusableWorkerError("does not speak HTTP")
    if isinstance(error, socket.gaierror):
        return NotReadyError("is unreachable: cannot resolve its host name")
    numbers = re.findall(r"Errno (\d+)", str(error))  # one for each address of the host
    return NotReadyError(
        f"is unreachable: {os.strerror(int(numbers[-1])) if numbers else str(error) or type(error).__name__}"
    )


def model_names(info: ServerInfo) -> set[str]:
    """The names that identify a model. Hosts may store the same model in different directories."""
    return {str(info.get("served_model_name")), os.path.basename(str(info["model_path"]).rstrip("/"))}


def init_info(info: ServerInfo) -> dict[str, int | str]:
    """The values that SGLang's frontend reads from its scheduler's ready message."""
    names = ("status", "max_total_num_tokens", "max_req_input_len")
    found: dict[str, Any] = {name: info[name] for name in names if name in info}
    if "max_req_input_len" in found:
        found["max_req_len"] = GroupLimits.reported_in(info).max_req_len
    return found


class FirstWorkerProbe:
    """Probes all workers concurrently, in a thread, so that SGLang can be imported meanwhile."""

    def __init__(
        self,
        urls: Sequence[str],
        key: str | None,
        ask: Callable[[WorkerHttp], Awaitable[ServerInfo]] = server_info,
    ) -> None:
        self._https = [WorkerHttp(url, key) for url in urls]
        self._ask = ask
        self._stopped = False
        self._found: Future[Mapping[str, ServerInfo]] = Future()
        threading.Thread(target=self._run, daemon=True).start()

    def wait(self) -> Mapping[str, ServerInfo]:
        """The info of the workers that respond first, in the order of ``urls``.

        Waits indefinitely for the first worker. Raises UnusableWorkerError.
        """
        return self._found.result()

    def poll(self, timeout_s: float) -> Mapping[str, Any] | None:
        """The first worker's `init_info`, if the probe has succeeded by then (`server.plugin.StartupWatch`)."""
        time.sleep(timeout_s)  # the probe runs in a thread
        found = self._found.done() and self._found.exception() is None
        return init_info(next(iter(self._found.result().values()))) if found else None

    def close(self) -> None:
        self._stopped = True

    def _run(self) -> None:
        try:
            self._found.set_result(asyncio.run(self._probe_all()))
        except Exception as problem:
            self._found.set_exception(problem)

    async def _probe_all(self) -> Mapping[str, ServerInfo]:
        infos: dict[str, ServerInfo] = {}
        problems: dict[str, Exception] = {}

        async def keep_probing(http: WorkerHttp) -> None:
            while True:
                try:
                    infos[http.url] = await self._ask(http)
                    return
                except UnusableWorkerError as problem:
                    problems[http.url] = problem
                    return
                except NotReadyError as problem:
                    problems[http.url] = problem
                finally:
                    http.close()
                await asyncio.sleep(PROBE_INTERVAL_S)

        probes = {asyncio.ensure_future(keep_probing(http)) for http in self._https}
        next_log_at = 0.0
        while probes and not infos and not self._stopped:
            _, probes = await asyncio.wait(probes, timeout=PROBE_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
            if probes and not infos and len(problems) == len(self._https) and clock.monotonic() > next_log_at:
                logger.info("Waiting for a worker of --worker-urls. %s.", _list(problems))
                next_log_at = clock.monotonic() + LOG_INTERVAL_S
        if probes:
            await asyncio.wait(probes, timeout=GRACE_PERIOD_S)
        if not infos:
            raise UnusableWorkerError(f"--worker-urls: {_list(problems)}")
        for url in problems.keys() - infos.keys():
            logger.warning("Worker not ready yet: %s %s.", url, problems[url])
        return {http.url: infos[http.url] for http in self._https if http.url in infos}


def _list(problems: Mapping[str, Exception]) -> str:
    return "; ".join(f"{url} {problem}" for url, problem in problems.items())
