"""Kubernetes service discovery (--service-discovery): pods that match a label selector become workers.

The router lists the matching pods and then watches them for changes. Its service account needs the ``list`` and
``watch`` permissions on pods.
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
from sglang_kevlar.http_common.event_splitter import whole_events
from sglang_kevlar.router.workers.discovery import kubernetes_api
from sglang_kevlar.router.workers.discovery.kubernetes_api import Cluster
from sglang_kevlar.router.workers.discovery.pod_types import Change, Failure, Pod, PodList
from sglang_kevlar.router.workers.discovery.pod_workers import LivePod, PodWorkers
from sglang_kevlar.router.workers.discovery.registry import WorkerRegistry
from sglang_kevlar.router.workers.table import WorkerAddress

logger = logging.getLogger(__name__)

#: The API server ends each watch after the first timeout. A watch that is silent for the second has lost its
#: connection.
WATCH_TIMEOUT_S, READ_TIMEOUT_S = 60, 90
#: Initial and maximum backoff between attempts to reach the API server.
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.5, 15.0
#: Size limits for one watch event and for the pod list.
_MAX_EVENT_BYTES, _MAX_LIST_BYTES = 16 << 20, 1 << 30


def pod_watches(args: KevlarArgs, servers: WorkerRegistry) -> list[PodWatch]:
    """One watch for each label selector in the flags; none without --service-discovery."""
    if not args.service_discovery:
        return []
    selectors = filter(None, (args.selector, args.prefill_selector, args.decode_selector))
    workers = PodWorkers(servers)
    return [PodWatch(kubernetes_api.of_this_pod(), args, servers, labels, workers) for labels in selectors]


class _WatchExpiredError(Exception):
    """The resource version is too old for the API server to report the changes since (410 Gone)."""


class _ApiError(Exception):
    """The API server returned an error."""


class PodWatch:
    def __init__(
        self,
        at: Cluster,
        args: KevlarArgs,
        servers: WorkerRegistry,
        labels: Sequence[str],
        workers: PodWorkers | None = None,
    ) -> None:
        """``at``: the API server. ``servers``: the registry to keep up to date. ``labels``: a pod must have all of
        these. ``workers``: shared with the other watches of ``servers``, if there are any."""
        self._cluster = at
        self._workers = workers or PodWorkers(servers)
        self._key = args.worker_api_key or servers.key
        self._port = args.service_discovery_port
        namespace = args.service_discovery_namespace
        self._path = f"/api/v1/namespaces/{namespace}/pods" if namespace else "/api/v1/pods"
        self.labels = ",".join(labels)
        self._task: asyncio.Task[None] | None = None
        #: Seconds until the next attempt, and the last error that was logged.
        self._backoff_s, self._logged_error = MIN_BACKOFF_S, ""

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
                        version = await self._watch(session, version)
                        await asyncio.sleep(MIN_BACKOFF_S)  # a proxy may end every watch immediately
            except _WatchExpiredError:
                pass  # the next list covers the missed events
            except (aiohttp.ClientError, OSError, _ApiError) as error:
                self._log_failure(str(error) or type(error).__name__)
            except Exception as error:
                logger.exception("Cannot parse the response of the Kubernetes API server")
                self._log_failure(type(error).__name__)
            await asyncio.sleep(self._backoff_s)
            self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)

    def _log_failure(self, why: str) -> None:
        """Log an error once, and only if the first retry has failed too."""
        if self._backoff_s > MIN_BACKOFF_S and why != self._logged_error:
            logger.error("Cannot watch pods at %s: %s; keeping the current workers", self._cluster.url, why)
            self._logged_error = why

    def _session(self) -> aiohttp.ClientSession:
        ca_file = self._cluster.account / "ca.crt"
        context = ssl.create_default_context(cafile=str(ca_file) if ca_file.exists() else None)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python 3.13 would reject the CA of old clusters
        return aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context), cookie_jar=aiohttp.DummyCookieJar())

    def _get_pods(self, session: aiohttp.ClientSession, **query: str) -> Any:
        token = (self._cluster.account / "token").read_text(encoding="utf-8").strip()  # tokens expire
        return session.get(
            self._cluster.url + self._path,
            params={"labelSelector": self.labels, **query},
            headers={"Authorization": f"Bearer {token}"},
            allow_redirects=False,
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=5, sock_read=READ_TIMEOUT_S),
        )

    async def _list(self, session: aiohttp.ClientSession) -> str:
        """Sync the registry with the current pods. Returns the resource version to watch from."""
        async with self._get_pods(session) as response:
            data = b"".join([chunk async for chunk in _limited(response, _MAX_LIST_BYTES)])
            _check(response.status, data)
        found = msgspec.json.decode(data, type=PodList)
        self._workers.replace(self.labels, filter(None, map(self._live, found.items)))
        return found.metadata.resource_version

    async def _watch(self, session: aiohttp.ClientSession, version: str) -> str:
        """Apply watch events until the API server ends the response.

        Returns the last resource version. Raises _WatchExpiredError.
        """
        query = {"watch": "true", "allowWatchBookmarks": "true", "timeoutSeconds": str(WATCH_TIMEOUT_S)}
        async with self._get_pods(session, resourceVersion=version, **query) as response:
            if response.status != 200:
                _check(response.status, await response.read())
            self._backoff_s, self._logged_error = MIN_BACKOFF_S, ""
            async for line in _lines(response):
                change = msgspec.json.decode(line, type=Change)
                if change.type == "ERROR":
                    _check(500, change.object)
                pod = msgspec.json.decode(change.object, type=Pod)
                version = pod.metadata.resource_version
                if change.type != "BOOKMARK":
                    self._workers.update(self.labels, pod.name, None if change.type == "DELETED" else self._live(pod))
        return version

    def _live(self, pod: Pod) -> LivePod | None:
        if pod.is_gone or not pod.status.address:
            return None
        address = WorkerAddress(pod.url(self._port), self._key, pod.name, self.labels, pod.spec.node_name)
        return LivePod(address, pod.is_ready)


def _check(status: int, body: bytes | msgspec.Raw) -> None:
    """Raise _WatchExpiredError or _ApiError unless ``status`` is 200."""
    if status == 200:
        return
    try:
        failure = msgspec.json.decode(body, type=Failure)
    except msgspec.DecodeError:
        failure = Failure()
    code = failure.code or status
    if code == 410:
        raise _WatchExpiredError
    hint = "; the service account needs permission to list and watch pods" if code == 403 else ""
    raise _ApiError(f"status {code}: {failure.message}{hint}")


async def _limited(response: aiohttp.ClientResponse, max_bytes: int) -> AsyncIterator[bytes]:
    size = 0
    async for chunk in response.content.iter_any():
        size += len(chunk)
        if size > max_bytes:
            raise _ApiError(f"the pod list exceeds {max_bytes >> 20} MiB")
        yield chunk


async def _lines(response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    buffer = bytearray()
    async for chunk in response.content.iter_any():
        for line in whole_events(buffer, chunk, b"\n").split(b"\n"):
            if line.strip():
                yield line
        if len(buffer) > _MAX_EVENT_BYTES:
            raise _ApiError(f"a watch event exceeds {_MAX_EVENT_BYTES >> 20} MiB")
