"""Watches where an external worker's URL leads: whether anything listens there, and whether its DNS name has moved."""

from __future__ import annotations

import asyncio
import errno
import socket
from contextlib import closing

from sglang_kevlar.core import clock
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.router.workers import own_trouble
from sglang_kevlar.router.workers.http import ServerConnection, WorkerHttp
from sglang_kevlar.router.workers.probe import (
    PROBE_INTERVAL_S,
    NotAskedError,
    NotReadyError,
    UnusableWorkerError,
    server_info,
)
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of
from sglang_kevlar.runtime.host_name import HostName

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
            try:
                idle = await http.connect()
            except OSError as error:
                # The monitor decides about a name that is gone.
                if not (isinstance(error, socket.gaierror) or own_trouble.cause_of(error, http.url)):
                    raise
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
    host = http.host
    if host.is_address:
        await asyncio.Future()
    known = await _resolve(host)
    while True:
        await asyncio.sleep(RESOLVE_INTERVAL_S)
        if (found := await _resolve(host)) and found != known:
            with closing(http.fresh()) as fresh:
                try:
                    why = facts_of(await server_info(fresh)).difference(facts)
                except NotAskedError:
                    continue
                except (NotReadyError, UnusableWorkerError) as error:
                    why = f"it {error}"
            if why:
                return Loss("network", f"{host.name} has moved to another server: {why}", clock.monotonic())
            known = found


async def _resolve(host: HostName) -> set[str]:
    """Empty if the name is gone."""
    try:
        return set(await host.addresses())
    except OSError:
        return set()
