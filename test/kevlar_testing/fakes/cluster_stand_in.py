"""A mock Kubernetes API server that lists and watches pods, following the API's documentation."""

from __future__ import annotations

import asyncio
import json
import ssl
from pathlib import Path
from typing import Any

from aiohttp import web

from kevlar_testing.certificates import certificate_for_loopback


class ClusterStandIn:
    """``account``: the service account's folder, into which the certificate and the token are written."""

    def __init__(self, account: Path) -> None:
        self.account = account
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.change_certificate()
        self.change_token("first")
        self._version = 100
        #: the oldest resource version from which a watch can resume
        self._oldest = 100
        self._pods: dict[str, dict[str, Any]] = {}
        self._changes: list[tuple[int, dict[str, Any]]] = []
        self._changed = asyncio.Condition()
        #: the queries of all requests
        self.asked: list[dict[str, str]] = []
        self._watches: list[web.Request] = []
        #: whether each watch is closed as soon as the current state has been sent
        self.ends_watches = False

    async def start(self) -> ClusterStandIn:
        app = web.Application()
        app.add_routes([web.get("/api/v1/namespaces/models/pods", self._answer)])
        self._runner = web.AppRunner(app, shutdown_timeout=0.01, access_log=None)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0, ssl_context=self._tls).start()
        self.url = f"https://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def stop(self) -> None:
        self.cut()
        await self._runner.cleanup()

    def change_certificate(self) -> None:
        self._tls.load_cert_chain(*certificate_for_loopback(self.account, "ca"))

    def change_token(self, token: str) -> None:
        """Rotate the token; the old token becomes invalid."""
        self._token = token
        (self.account / "token").write_text(f"{token}\n")

    def cut(self) -> None:
        """Break the connections of all watches."""
        for request in self._watches:
            if request.transport is not None:
                request.transport.abort()
        self._watches.clear()

    def forget_changes(self) -> None:
        self._oldest = self._version + 1

    async def _tell(self, kind: str, what: dict[str, Any]) -> None:
        self._version += 1
        what = {**what, "metadata": {**what["metadata"], "resourceVersion": str(self._version)}}
        if kind != "BOOKMARK":
            self._pods[what["metadata"]["name"]] = what
        self._changes.append((self._version, {"type": kind, "object": what}))
        async with self._changed:
            self._changed.notify_all()

    async def bookmark(self) -> str:
        await self._tell("BOOKMARK", {"kind": "Pod", "metadata": {}})
        return str(self._version)

    async def pod(self, name: str, address: str, ready: bool = True, **metadata: str) -> None:
        """Add or modify the pod with this name."""
        conditions = [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": str(ready)}]
        status = {"phase": "Running", "podIP": address, "conditions": conditions}
        known = {"name": name, "namespace": "models", "labels": {"app": "engine"}, **metadata}
        kind = "MODIFIED" if name in self._pods else "ADDED"
        await self._tell(kind, {"kind": "Pod", "metadata": known, "spec": {}, "status": status})

    async def delete(self, name: str) -> None:
        """Delete a pod whose processes have exited."""
        what = self._pods[name]
        await self._tell("DELETED", what)
        del self._pods[name]

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(dict(request.query))
        if request.headers.get("Authorization") != f"Bearer {self._token}":
            return _failure(401, "Unauthorized")
        assert request.query["labelSelector"] == "app=engine,tier=gpu"
        if "watch" not in request.query:
            metadata = {"resourceVersion": str(self._version)}
            return web.json_response({"kind": "PodList", "metadata": metadata, "items": [*self._pods.values()]})
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        self._watches.append(request)
        told = int(request.query["resourceVersion"])
        if told < self._oldest - 1:
            gone = {"kind": "Status", "code": 410, "message": "too old resource version", "reason": "Expired"}
            await response.write(json.dumps({"type": "ERROR", "object": gone}).encode() + b"\n")
            return response
        while True:
            for version, change in self._changes:
                if version > told:
                    line = json.dumps(change).encode() + b"\n"
                    await response.write(line[:50])  # fragmented, as on a real network
                    await response.write(line[50:])
                    told = version
                    if change["type"] == "BOOKMARK":
                        return response
            if self.ends_watches:
                return response
            async with self._changed:
                await self._changed.wait()


def _failure(code: int, message: str) -> web.Response:
    return web.json_response({"kind": "Status", "code": code, "message": message}, status=code)
