"""The routes of a mock worker for LoRA adapters: SGLang's, and those of our own servers."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable

import msgspec
from aiohttp import web

from sglang_kevlar.pod_protocol.adapter_report import (
    CHANGES_PATH,
    REPORT_PATH,
    AdapterChange,
    AdapterReport,
    ChangeResult,
    ServedAdapter,
)
from sglang_kevlar.pod_protocol.request_report import RouterAttempt

ADMIN_PATHS = ("/load_lora_adapter", "/unload_lora_adapter", CHANGES_PATH)
_REVISIONS = itertools.count()


class MockAdapters:
    """Those of one start of a worker."""

    def __init__(self, files: dict[str, str], is_ours: bool) -> None:
        """``files``: the digest of what is at each path."""
        self._files = files
        self._seconds = itertools.count(1_800_000_000)
        #: every name for which a request is served, and those of them that are not listed (``_resolve_lora_path``)
        self.names: set[str] = set()
        self.unlisted: set[str] = set()
        self.loaded: dict[str, ServedAdapter] = {}
        #: None for an unmodified worker
        self.report = AdapterReport(str(next(_REVISIONS)), "m", self.loaded) if is_ours else None
        #: how many bytes the responses to polls have had
        self.polled_bytes = 0
        #: whether the fleet's changes get no response, and how many wait for one
        self.hangs = False
        self.open_calls = 0

    def routes(self) -> list[web.RouteDef]:
        routes = [web.post("/load_lora_adapter", self._load), web.post("/unload_lora_adapter", self._unload)]
        if self.report is not None:
            routes += [web.get(REPORT_PATH, self._send_report), web.post(CHANGES_PATH, self._change)]
        return routes

    def cards(self) -> list[dict[str, object]]:
        """SGLang's cards have the time of the response. Here each response is a second later than the last."""
        paths = {name: each.path for name, each in self.loaded.items()}
        fixed = {"object": "model", "created": next(self._seconds), "owned_by": "sglang"}
        names = sorted(self.names - self.unlisted)
        return [{"id": name, **fixed, "root": paths.get(name), "parent": "m", "max_model_len": None} for name in names]

    def first_lacking(self, names: list[str | None], headers: Iterable[tuple[bytes, bytes]]) -> str | None:
        """The adapter for which it refuses a request."""
        lacking = next((name for name in names if name and name not in self.names), None)
        attempt = RouterAttempt.of(headers)
        if lacking or attempt is None or not attempt.adapter_digest:
            return lacking
        return None if attempt.adapter_digest in {self.loaded[name].digest for name in names if name} else names[0]

    def load(self, name: str, path: str, expected: str = "") -> str:
        """Returns the error."""
        if name in self.names - self.unlisted:
            return f"Failed to load LoRA adapter {name} because it is already loaded"
        if path not in self._files:
            return f"the directory {path} does not exist"
        if expected not in ("", self._files[path]):
            return f"the files in {path} differ from those that were loaded first"
        self.names.add(name)
        self.unlisted.discard(name)
        self.loaded[name] = ServedAdapter(path, digest=self._files[path])
        if self.report is not None:
            self.report.unloaded = [each for each in self.report.unloaded if each != name]
        self._renew()
        return ""

    def unload(self, name: str) -> str:
        if name not in self.names - self.unlisted:
            return f"LoRA with name {name} does not exist"
        if self.report is None:
            self.unlisted.add(name)
        else:
            self.names.remove(name)
            del self.loaded[name]
            self.report.unloaded.append(name)
        self._renew()
        return ""

    def _renew(self) -> None:
        if self.report is not None:
            self.report.revision = str(next(_REVISIONS))

    async def _load(self, request: web.Request) -> web.Response:
        body = await request.json()
        return _result(self.load(body["lora_name"], body["lora_path"]))

    async def _unload(self, request: web.Request) -> web.Response:
        return _result(self.unload((await request.json())["lora_name"]))

    async def _send_report(self, request: web.Request) -> web.Response:
        if request.query.get("known") == self.report.revision:
            return web.Response(status=304)
        body = msgspec.json.encode(self.report)
        self.polled_bytes += len(body)
        return web.Response(body=body)

    async def _change(self, request: web.Request) -> web.Response:
        changes = msgspec.json.decode(await request.read(), type=list[AdapterChange])
        self.open_calls += 1
        while self.hangs:
            await asyncio.sleep(0.005)
        self.open_calls -= 1
        return web.Response(body=msgspec.json.encode([*map(self.apply, changes)]))

    def apply(self, change: AdapterChange) -> ChangeResult:
        last = self.report.changes.get(change.name)
        if last is not None and last.version >= change.version:
            return ChangeResult(last)
        self.unload(change.name)
        self.report.changes.pop(change.name, None)
        self._renew()
        if change.path:
            if error := self.load(change.name, change.path, change.digest):
                self.report.unloaded = [each for each in self.report.unloaded if each != change.name]
                return ChangeResult(error=error)
            change = msgspec.structs.replace(change, digest=self._files[change.path])
        self.report.changes[change.name] = change
        return ChangeResult(change)


def _result(error: str) -> web.Response:
    return web.json_response({"success": not error, "error_message": error}, status=400 if error else 200)
