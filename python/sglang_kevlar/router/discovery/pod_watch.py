"""Finds the servers of a router in a Kubernetes cluster: those of the pods with certain labels (--service-discovery).

The API server is asked for all of these pods, and then tells each change. That needs the right to list and to watch
pods.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Sequence
from typing import Any

import aiohttp
import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.router.discovery import kubernetes_api
from sglang_kevlar.router.discovery.kubernetes_api import Cluster
from sglang_kevlar.router.discovery.pod_types import Change, Failure, Pod, PodList
from sglang_kevlar.router.discovery.registry import WorkerRegistry
from sglang_kevlar.router.external.table import TooManyWorkersError, WorkerAddress

logger = logging.getLogger(__name__)

NOT_READY = "its pod is not ready"
#: The API server ends a watch after so many seconds. One that is silent for longer has lost its connection.
WATCH, SILENCE = 60, 90
#: seconds between two tries to reach the API server, at first and at most
RETRY, MOST_RETRY = 0.5, 15.0
#: most bytes of what it says of one pod, and of all of them
_LINE, _LIST = 16 << 20, 1 << 30


def watches_of(args: KevlarArgs, servers: WorkerRegistry) -> list[PodWatch]:
    """Those that the flags ask for: none without --service-discovery."""
    if not args.service_discovery:
        return []
    selectors = filter(None, (args.selector, args.prefill_selector, args.decode_selector))
    return [PodWatch(kubernetes_api.of_this_pod(), args, servers, labels) for labels in selectors]


class _WatchExpiredError(Exception):
    """The API server does not know any more what has changed since."""


class _ApiError(Exception):
    """The API server answers with an error."""


class PodWatch:
    def __init__(self, at: Cluster, args: KevlarArgs, servers: WorkerRegistry, labels: Sequence[str]) -> None:
        """``labels``: the pods have all of them."""
        self._cluster, self._servers = at, servers
        self._key = args.worker_api_key or servers.key
        self._port = args.service_discovery_port
        namespace = args.service_discovery_namespace
        self._path = f"/api/v1/namespaces/{namespace}/pods" if namespace else "/api/v1/pods"
        self.labels = ",".join(labels)
        self._task: asyncio.Task[None] | None = None
        #: seconds until the next try, and what was wrong with the last one
        self._pause, self._said = RETRY, ""

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        while True:
            try:
                async with self._session() as session:
                    version = await self._list(session)
                    while True:
                        version = await self._follow(session, version)
                        await asyncio.sleep(RETRY)  # whoever stands in between may end each watch at once
            except _WatchExpiredError:
                pass  # the next list has what was missed
            except (aiohttp.ClientError, OSError, _ApiError) as error:
                self._say(str(error) or type(error).__name__)
            except Exception as error:
                logger.exception("what the API server says cannot be read")
                self._say(type(error).__name__)
            await asyncio.sleep(self._pause)
            self._pause = min(2 * self._pause, MOST_RETRY)

    def _say(self, why: str) -> None:
        """A lost connection is no news while the next one works."""
        if self._pause > RETRY and why != self._said:
            logger.error("pods cannot be watched at %s: %s; the servers stay as they are", self._cluster.url, why)
            self._said = why

    def _session(self) -> aiohttp.ClientSession:
        authority = self._cluster.account / "ca.crt"
        context = ssl.create_default_context(cafile=str(authority) if authority.exists() else None)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python 3.13 would refuse the authority of old clusters
        return aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context), cookie_jar=aiohttp.DummyCookieJar())

    def _ask(self, session: aiohttp.ClientSession, **query: str) -> Any:
        token = (self._cluster.account / "token").read_text(encoding="utf-8").strip()  # each has an end
        return session.get(
            self._cluster.url + self._path,
            params={"labelSelector": self.labels, **query},
            headers={"Authorization": f"Bearer {token}"},
            allow_redirects=False,
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=5, sock_read=SILENCE),
        )

    async def _list(self, session: aiohttp.ClientSession) -> str:
        """Take over which pods there are. Returns from which version on changes are to be told."""
        async with self._ask(session) as response:
            data = b"".join([piece async for piece in _limited(response, _LIST)])
            _check(response.status, data)
        found = msgspec.json.decode(data, type=PodList)
        pods = {pod.name for pod in found.items}
        for server in list(self._servers.staying()):
            if server.named.pod and server.named.labels == self.labels and server.named.pod not in pods:
                self._servers.leave(server)
        for pod in found.items:
            self._apply(pod)
        return found.metadata.resource_version

    async def _follow(self, session: aiohttp.ClientSession, version: str) -> str:
        """Take over changes until the API server ends its answer. Returns the last version. Raises
        _WatchExpiredError."""
        query = {"watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(WATCH)}
        async with self._ask(session, resourceVersion=version, **query) as response:
            if response.status != 200:
                _check(response.status, await response.read())
            self._pause, self._said = RETRY, ""
            async for line in _lines(response):
                change = msgspec.json.decode(line, type=Change)
                if change.type == "ERROR":
                    _check(500, change.object)
                pod = msgspec.json.decode(change.object, type=Pod)
                version = pod.metadata.resource_version
                if change.type != "BOOKMARK":
                    self._apply(pod, gone=change.type == "DELETED")
        return version

    def _apply(self, pod: Pod, gone: bool = False) -> None:
        """Act on the state of one pod."""
        servers, url = self._servers, pod.url(self._port)
        known = next((each for each in servers.staying() if each.named.pod == pod.name), None)
        if known is not None and (gone or pod.is_gone or (pod.is_ready and known.url != url)):
            servers.leave(known)
            known = None
        if gone or pod.is_gone:
            return
        if known is not None:
            if known.withheld != (why := "" if pod.is_ready else NOT_READY):
                servers.withhold(known, why)
        elif pod.is_ready:
            try:
                servers.come(WorkerAddress(url, self._key, pod.name, self.labels))
            except TooManyWorkersError as error:
                logger.error("pod %s is left out: %s", pod.name, error)


def _check(status: int, said: bytes | msgspec.Raw) -> None:
    """Raises _WatchExpiredError or _Refused if this is no answer."""
    if status == 200:
        return
    try:
        failure = msgspec.json.decode(said, type=Failure)
    except msgspec.DecodeError:
        failure = Failure()
    code = failure.code or status
    if code == 410:
        raise _WatchExpiredError
    rights = "; the service account needs the rights to list and watch pods" if code == 403 else ""
    raise _ApiError(f"status {code}: {failure.message}{rights}")


async def _limited(response: aiohttp.ClientResponse, most: int) -> AsyncIterator[bytes]:
    size = 0
    async for piece in response.content.iter_any():
        size += len(piece)
        if size > most:
            raise _ApiError(f"it says more than {most >> 20} MiB")
        yield piece


async def _lines(response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    begun = bytearray()
    async for piece in response.content.iter_any():
        begun += piece
        if b"\n" in piece:
            *lines, rest = begun.split(b"\n")
            begun = bytearray(rest)
            for line in lines:
                if line.strip():
                    yield bytes(line)
        if len(begun) > _LINE:
            raise _ApiError(f"it says more than {_LINE >> 20} MiB of one pod")
