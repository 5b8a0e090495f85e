"""The LoRA adapters that this server offers to routers, and the fleet's changes of them (`adapter_report`).

SGLang knows only what is loaded now, and loads any name that it once had from its last path when a request names it.
This module knows which names were unloaded and which only evicted, and which files a name stands for. Every change
reaches the ranks as an ordinary load or unload, which restarted groups get from `weights.update_log`.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from http import HTTPStatus
from typing import Any
from weakref import WeakValueDictionary

import msgspec
from fastapi import FastAPI, HTTPException, Request, Response
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.managers.io_struct import LoadLoRAAdapterReqInput, LoRAUpdateOutput, UnloadLoRAAdapterReqInput

from sglang_kevlar.config.files import read_json, write_atomically
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.adapter_holders import without_other_adapters
from sglang_kevlar.http_common.admin_routes import error_response
from sglang_kevlar.pod_protocol.adapter_report import (
    CHANGES_PATH,
    MAX_UNLOADS,
    REPORT_PATH,
    AdapterChange,
    AdapterReport,
    ChangeResult,
    ServedAdapter,
    forget_old_unloads,
)
from sglang_kevlar.pod_protocol.outage import ROUTER_HEADER
from sglang_kevlar.pod_protocol.request_report import RouterAttempt
from sglang_kevlar.upstream.adapter import http_api
from sglang_kevlar.weights.adapter_replay import FROM_TENSORS
from sglang_kevlar.weights.admin import WeightsAdmin
from sglang_kevlar.weights.rank import adapter_copies

logger = logging.getLogger(__name__)

#: Routers of every release know this wording of SGLang's, and try another worker.
_NOT_LOADED = "The following requested LoRA adapters are not loaded: {}"
_is_for_router: ContextVar[bool] = ContextVar("is_for_router", default=False)
#: `RouterAttempt.adapter_digest`
_expected_digest: ContextVar[str] = ContextVar("expected_digest", default="")
#: whether SGLang is resolving the adapters of a request, so that a load is a reload
_is_resolving: ContextVar[bool] = ContextVar("is_resolving", default=False)

Call = Callable[..., Awaitable[LoRAUpdateOutput]]


class _ChangeFailedError(Exception):
    pass


class ServedAdapters:
    """Only the first frontend changes the state. It saves it for the other frontends, and for its successor."""

    def __init__(self, admin: WeightsAdmin, paths: Paths) -> None:
        """Wraps the methods of ``admin.manager`` that load and unload. Construct it after `control_calls.install`."""
        self._admin = admin
        self._manager = manager = admin.manager
        self._paths = paths
        self._is_first = paths.frontend == 0
        self._start_adapters: dict[str, LoRARef] = dict(manager.lora_ref_cache)
        at_start = {name: ServedAdapter(ref.lora_path, bool(ref.pinned)) for name, ref in self._start_adapters.items()}
        self._state = AdapterReport(uuid.uuid4().hex, manager.served_model_name, at_start)
        #: inode and modification time of the saved state when it was last read
        self._saved_stamp: tuple[int, int] | None = None
        self._read_saved()
        #: held during each of SGLang's loads and unloads
        self._changing = asyncio.Lock()
        #: held during each of the fleet's changes, which may take as long as the adapter's running requests
        self._name_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._load: Call = manager.load_lora_adapter
        self._unload: Call = manager.unload_lora_adapter
        manager._resolve_lora_path = functools.partial(self._resolve, manager._resolve_lora_path)
        manager.load_lora_adapter = self._load_or_reload
        manager.unload_lora_adapter = self._unload_directly
        manager.load_lora_adapter_from_tensors = functools.partial(
            self._load_directly, manager.load_lora_adapter_from_tensors
        )

    def restore(self) -> None:
        """Join the previous frontend's state with its log, which has no evicted adapters, and may be ahead."""
        paths = self._manager.lora_ref_cache
        known = self._state.changes.keys() | self._state.served.keys() | set(self._state.unloaded)
        for name, ref in self._manager.lora_registry.get_all_adapters().items():
            if name not in known:
                self._state.served[name] = ServedAdapter(ref.lora_path, bool(ref.pinned))
        for name in self._state.changes.keys() - self._state.served.keys():
            paths.pop(name, None)
        for name, each in self._state.served.items():
            if not self._is_loaded(name):
                paths[name] = LoRARef(lora_name=name, lora_path=each.path, pinned=each.pinned)
        if self._is_first:
            self._save()

    @staticmethod
    def note_caller(request: Request | None) -> None:
        """Call this in the task of each client's request."""
        _is_for_router.set(request is not None and ROUTER_HEADER.decode() in request.headers)
        attempt = None if request is None else RouterAttempt.of(request.headers.raw)
        _expected_digest.set("" if attempt is None else attempt.adapter_digest)

    def _read_saved(self) -> None:
        with suppress(OSError):
            status = os.stat(self._paths.served_adapters)
            if (stamp := (status.st_ino, status.st_mtime_ns)) != self._saved_stamp:
                self._state = read_json(self._paths.served_adapters, AdapterReport)
                self._saved_stamp = stamp

    def _present_state(self) -> AdapterReport:
        if not self._is_first:
            self._read_saved()
        return self._state

    def _save(self) -> None:
        self._state.revision = uuid.uuid4().hex
        del self._state.unloaded[:-MAX_UNLOADS]
        forget_old_unloads(self._state.changes)
        try:
            write_atomically(self._paths.served_adapters, msgspec.json.encode(self._state))
        except OSError as error:
            logger.error("Cannot save the state of the LoRA adapters for the next frontend: %s", error)

    def _is_loaded(self, name: str) -> bool:
        return name in self._manager.lora_registry.get_all_adapters()

    def _served(self, name: str) -> ServedAdapter | None:
        """Only the ranks know the digest of an adapter of --lora-paths, once they have loaded it."""
        served, at_start = self._state.served.get(name), self._start_adapters.get(name)
        if served is not None and not served.digest and at_start is not None and at_start.lora_path == served.path:
            digest = adapter_copies.adapter_identity(self._paths.adapters, at_start.lora_id) or ""
            served = self._state.served[name] = msgspec.structs.replace(served, digest=digest)
        return served

    def _note_loaded(self, load: Any) -> None:
        ref = load.to_ref()
        digest = "" if load.rid in (None, FROM_TENSORS) else load.rid  # see `adapter_replay.compare_digest`
        self._state.served[ref.lora_name] = ServedAdapter(ref.lora_path, bool(ref.pinned), digest)
        with suppress(ValueError):
            self._state.unloaded.remove(ref.lora_name)

    # ---- SGLang's routes, and its reload of an adapter that a request names --------------------------------------

    async def _resolve(self, resolve: Callable[[Any], Awaitable[None]], call: Any) -> None:
        """A router's request never brings an unloaded adapter back. Raises ValueError."""
        if _is_for_router.get():
            served = self._present_state().served
            for name in [call.lora_path] if isinstance(call.lora_path, str) else call.lora_path:
                if name is not None and name not in served:
                    raise ValueError(_NOT_LOADED.format(name))
        token = _is_resolving.set(True)
        try:
            await resolve(call)
        except ValueError as error:
            raise ValueError(without_other_adapters(str(error))) from None
        finally:
            _is_resolving.reset(token)
        self._check_expected_files(call)

    def _check_expected_files(self, call: Any) -> None:
        """Raises ValueError if the router expects other files. Of a batch, it knows one adapter."""
        if not (expected := _expected_digest.get()):
            return
        lora_ids = [call.lora_id] if isinstance(call.lora_id, str) else call.lora_id
        digests = {adapter_copies.adapter_identity(self._paths.adapters, each) for each in set(lora_ids) if each}
        if digests and digests.isdisjoint((expected, None)):
            raise ValueError(_NOT_LOADED.format(f"{call.lora_path} was replaced"))

    async def _load_or_reload(self, load: LoadLoRAAdapterReqInput, request: Request | None = None) -> LoRAUpdateOutput:
        # The other frontends call the first one only for reloads, and forward their routes over HTTP.
        is_forwarded_reload = request is None and self._admin.others is not None
        if self._is_first and (_is_resolving.get() or is_forwarded_reload):
            return await self._reload(load.lora_name)
        return await self._load_directly(self._load, load, request)

    async def _load_directly(self, method: Call, load: Any, request: Request | None = None) -> LoRAUpdateOutput:
        if not self._is_first:
            return await method(load, request)
        async with self._changing:
            reply = await method(load, request)
            if reply.success:
                self._note_loaded(load)
                self._save()
            return reply

    async def _reload(self, name: str) -> LoRAUpdateOutput:
        """An adapter of the fleet comes back only with the same files."""
        async with self._changing:
            if self._is_loaded(name):
                return LoRAUpdateOutput(success=True)
            if (ref := self._manager.lora_ref_cache.get(name)) is None:
                return LoRAUpdateOutput(success=False, error_message=_NOT_LOADED.format(name))
            served, change = self._served(name), self._state.changes.get(name)
            expected = served.digest if served is not None and change is not None and change.path else ""
            load = LoadLoRAAdapterReqInput(lora_name=name, lora_path=ref.lora_path, pinned=bool(ref.pinned))
            reply = await self._load_files(load, expected)
            if expected and not reply.success:
                logger.warning("Cannot load the evicted LoRA adapter %r again: %s", name, reply.error_message)
                self._forget(name)
                self._save()
                reply.error_message = _NOT_LOADED.format(name)
            elif reply.success and served is not None and served.digest != load.rid:
                self._note_loaded(load)
                self._save()
            return reply

    async def _load_files(self, load: LoadLoRAAdapterReqInput, expected_digest: str) -> LoRAUpdateOutput:
        """The caller holds `_changing`, so that no other load gets this digest."""
        self._admin.control.expected_adapter_digest = expected_digest or None
        try:
            return await self._load(load)
        finally:
            self._admin.control.expected_adapter_digest = None

    async def _unload_directly(
        self, unload: UnloadLoRAAdapterReqInput, request: Request | None = None
    ) -> LoRAUpdateOutput:
        """Routers learn of it first, because SGLang then waits for the adapter's running requests."""
        name, state = unload.lora_name, self._state
        if not self._is_first:
            return await self._unload(unload, request)
        async with self._changing:
            if (served := state.served.pop(name, None)) is None:
                return await self._unload(unload, request)
            state.unloaded.append(name)
            self._save()
            try:
                return await self._unload(unload, request)
            finally:
                if self._is_loaded(name):  # the call was refused
                    state.served[name] = served
                    state.unloaded.remove(name)
                    self._save()

    # ---- the fleet's changes -------------------------------------------------------------------------------------

    def _forget(self, name: str) -> None:
        """Neither SGLang nor a router may count on the name. A router then sends its last change again."""
        self._state.served.pop(name, None)
        self._state.changes.pop(name, None)
        self._manager.lora_ref_cache.pop(name, None)

    async def apply(self, changes: list[AdapterChange]) -> list[ChangeResult]:
        results = []
        try:
            for change in changes:
                try:
                    async with self._name_locks.setdefault(change.name, asyncio.Lock()):
                        results.append(ChangeResult(await self._apply(change)))
                except HTTPException as error:
                    results.append(ChangeResult(error=str(error.detail)))
                except (_ChangeFailedError, OSError, ValueError) as error:
                    results.append(ChangeResult(error=str(error)))
        finally:
            self._save()
        return results

    async def _apply(self, change: AdapterChange) -> AdapterChange:
        name, last = change.name, self._state.changes.get(change.name)
        if last is not None and last.version >= change.version:
            return last
        if not await self._has_files_of(change):
            await self._remove(change)
            if change.path:
                await self._add(change)
        if change.path and not change.digest:
            change = msgspec.structs.replace(change, digest=self._state.served[name].digest)
        self._state.changes[name] = change
        return change

    async def _has_files_of(self, change: AdapterChange) -> bool:
        """Whether a load would change nothing. Raises _ChangeFailedError before a wrong path costs the adapter."""
        if change.name not in self._state.served or not change.path:
            return False
        digest = change.digest
        if not digest and os.path.isabs(change.path) and self._admin.all_groups_are_local:
            try:
                digest = await asyncio.to_thread(adapter_copies.digest_of, change.path)
            except adapter_copies.AdapterUnavailableError as error:
                raise _ChangeFailedError(str(error)) from None
        return bool(digest) and self._served(change.name) == ServedAdapter(change.path, change.pinned, digest)

    async def _remove(self, change: AdapterChange) -> None:
        """SGLang would wait for the adapter's running requests under its lock, and no evicted adapter could return.

        So this begins the unload as SGLang does, waits without a lock, and lets SGLang complete it.
        """
        name, registry = change.name, self._manager.lora_registry
        begun_unloads: dict[str, str] = self._manager.pending_lora_unloads
        async with self._changing:
            if self._is_loaded(name):
                self._admin.rolling.refuse_if_in_progress()
                begun_unloads[name] = await registry.unregister(name)
            self._forget(name)
        if name not in begun_unloads:
            return
        if not change.path:  # so that routers refuse its requests from now on
            self._state.changes[name] = change
        self._save()
        await registry.wait_for_unload(begun_unloads[name])
        async with self._changing:
            reply = await self._unload(UnloadLoRAAdapterReqInput(lora_name=name))
        if not reply.success:
            raise _ChangeFailedError(reply.error_message)

    async def _add(self, change: AdapterChange) -> None:
        load = LoadLoRAAdapterReqInput(lora_name=change.name, lora_path=change.path, pinned=change.pinned)
        async with self._changing:
            reply = await self._load_files(load, change.digest)
            if not reply.success:
                raise _ChangeFailedError(reply.error_message)
            self._note_loaded(load)

    # ---- routes --------------------------------------------------------------------------------------------------

    def add_routes(self, app: FastAPI) -> None:
        async def report_adapters(known: str = "") -> Response:
            if known == self._present_state().revision:
                return Response(status_code=HTTPStatus.NOT_MODIFIED)
            for name in self._start_adapters:
                self._served(name)
            return Response(msgspec.json.encode(self._state), media_type="application/json")

        async def change_adapters(request: Request) -> Response:
            try:
                changes = msgspec.json.decode(await request.body(), type=list[AdapterChange])
            except msgspec.DecodeError as error:
                return error_response(HTTPException(HTTPStatus.BAD_REQUEST, str(error)))
            return Response(msgspec.json.encode(await self.apply(changes)), media_type="application/json")

        app.add_api_route(REPORT_PATH, report_adapters, methods=["GET"], include_in_schema=False)
        http_api.add_admin_route(
            app, CHANGES_PATH, change_adapters, changes_weights=True, methods=["POST"], include_in_schema=False
        )
