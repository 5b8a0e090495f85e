"""Watches where an external worker's URL leads: whether anything listens there, and whether its DNS name has moved."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import socket
from contextlib import closing, suppress
from urllib.parse import urlsplit

from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.router.workers.http import ServerConnection, WorkerHttp
from sglang_kevlar.router.workers.probe import PROBE_INTERVAL_S, NotReadyError, UnusableWorkerError, server_info
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of

#: Interval between two lookups of a worker's host name.
RESOLVE_INTERVAL_S = 5.0
#: A host that does not accept or refuse a connection within this time is unreachable. The failover waits for that.
REACH_TIMEOUT_S = 0.25
_NO_ROUTE = (errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH)


async def wait_for_exit(http: WorkerHttp, idle: ServerConnection) -> Loss:
    """Returns when nothing listens at the worker's address any more. ``idle``: a connection that carries no request."""
    try:
        while True:
            await idle.end()
            idle.close()
            # A failed lookup says nothing about the worker. If lookups keep failing, so do the polls.
            with suppress(socket.gaierror):
                idle = await http.connect()
            await asyncio.sleep(PROBE_INTERVAL_S)  # a proxy may close idle connections immediately
    except OSError as error:
        facts = FailureFacts(is_from_outside=_is_network_error(error))
        return Loss("exit", f"{http.url} has exited: {error}", clock.monotonic(), facts=facts)
    finally:
        idle.close()


async def is_unreachable(http: WorkerHttp) -> bool:
    """Whether the network is why a worker is silent. The kernel of a worker that hangs still accepts connections."""
    try:
        await http.touch(REACH_TIMEOUT_S)
    except OSError as error:
        return _is_network_error(error)
    return False


def _is_network_error(error: OSError) -> bool:
    return isinstance(error, TimeoutError | socket.gaierror) or error.errno in _NO_ROUTE


async def wait_for_other_server(http: WorkerHttp, facts: ServerFacts) -> Loss:
    """Returns when the worker's host name has moved to a server that cannot take its place.

    Open connections, and so the polls, stay with the old address, while new connections go to the new one.
    """
    host = urlsplit(http.url).hostname or ""
    if _is_address(host):
        await asyncio.Future()
    known = await _resolve(host)
    while True:
        await asyncio.sleep(RESOLVE_INTERVAL_S)
        if (found := await _resolve(host)) and found != known:
            known = found
            with closing(WorkerHttp(http.url, http.key)) as fresh:
                try:
                    why = facts_of(await server_info(fresh)).difference(facts)
                except (NotReadyError, UnusableWorkerError) as error:
                    why = f"it {error}"
            if why:
                return Loss("network", f"{host} has moved to another server: {why}", clock.monotonic())


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


async def _resolve(host: str) -> set[str]:
    """Empty if the lookup fails."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return set()
    return {str(address[0]) for *_, address in found}
