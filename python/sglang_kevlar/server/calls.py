"""Tracks in-flight client calls: which requests belong to a client's id, and which LoRA adapters are in use.

SGLang's own bookkeeping can be wrong on both. It looks up a request by id, but the sub-requests of a call with several
prompts or ``n > 1`` get other ids than the client gave. And it reference-counts adapters, so one call that acquires
more than it releases blocks every later unload forever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from sglang.srt.lora.lora_registry import LoRARegistry

from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.server.in_flight import SglangRequest

#: how often a wait checks whether calls have ended, or an adapter is still in use
POLL_INTERVAL_S = 0.02


class ActiveCalls:
    """The in-flight calls, and the aborts that arrive while a thread still tokenizes a call's prompt.

    SGLang need not remember such aborts: it tokenizes on the event loop, so none can arrive between tokenization and
    submission.
    """

    def __init__(self, in_flight: Mapping[str, SglangRequest]) -> None:
        self._in_flight = in_flight
        self._calls: set[Call] = set()
        #: by client-given id: one id for a whole call, or one for each of its prompts
        self._named: dict[str, Call] = {}

    def begins(self, rid: Any) -> Call:
        """Register a call. ``rid``: the client-given id, which is not validated yet and may have any type."""
        call = Call()
        self._calls.add(call)
        for name in [rid] if isinstance(rid, str) else rid if isinstance(rid, list) else ():
            if isinstance(name, str) and name not in self._named:
                self._named[name] = call
                call.names.append(name)
        return call

    def ended(self, call: Call) -> None:
        self._calls.discard(call)
        for name in call.names:
            del self._named[name]

    async def wait_for_current(self) -> None:
        """Return when the calls that are in flight now have ended. Later calls do not count."""
        current = set(self._calls)
        while current := current & self._calls:
            await asyncio.sleep(POLL_INTERVAL_S)

    # ---- aborts

    @staticmethod
    def tokenizes(call: Call | None, text: Any) -> None:
        """Note that tokenization begins. ``text``: SGLang's object for one prompt, still with the client's id."""
        if call is not None:
            call.tokenizes = True
            # SGLang copies the object for each of its responses. The copies keep this attribute, and get other ids.
            text.kevlar_text = text.rid

    def abort_all(self) -> None:
        for call in self._calls:
            call.all_aborted |= call.tokenizes

    def abort(self, rid: str, states: Mapping[str, Any]) -> list[str]:
        """Return the ids of the sub-requests that ``rid`` refers to. Those submitted later are aborted too.

        ``states``: SGLang's request states, by id.
        """
        call = self._named.get(rid)
        if call is None:
            return []
        call.aborted.add(rid)
        return [name for name in call.requests if name in states and self._is_aborted(call, states[name])]

    def submitted(self, call: Call | None, rid: str, state: Any) -> bool:
        """Record a sub-request, and return whether it is already aborted. ``state``: SGLang's request state, if any."""
        if call is not None:
            call.requests.append(rid)
        aborted = call is not None and (call.all_aborted or self._is_aborted(call, state))
        return aborted or (state is not None and state.abort_sent)

    @staticmethod
    def _is_aborted(call: Call, state: Any) -> bool:
        """Whether the client has aborted the whole call, or the prompt of this sub-request."""
        if len(call.names) == 1:
            return bool(call.aborted)
        return state is not None and getattr(state.obj, "kevlar_text", None) in call.aborted

    # ---- adapters

    def use(self, adapter: str) -> bool:
        """Whether a call or a request needs the adapter with this ``lora_id``."""
        return any(adapter in call.adapters and call.runs(self._in_flight) for call in self._calls) or any(
            not request.is_relayed and request.adapter == adapter for request in self._in_flight.values()
        )


class AdapterRegistry(LoRARegistry):  # type: ignore[misc]
    """SGLang's LoRA registry, which inspects the in-flight calls instead of counting references."""

    def __init__(
        self,
        adapters: Any,
        calls: ActiveCalls,
        call: Callable[[], Call | None],
        on_unused: Callable[[str], Awaitable[None]] | None,
    ) -> None:
        """``call`` returns the call that takes an adapter. ``on_unused`` is awaited with the id of an adapter that is
        being unloaded, once no request of this frontend uses it."""
        super().__init__(adapters)
        self._on_unused = on_unused
        self._calls_in_flight = calls
        self._call = call
        #: number of calls that are acquiring adapters, whose ids are not known yet
        self._acquiring = 0

    def name_of(self, lora_id: str) -> str:
        """Return the name of an adapter, or its id if it is not loaded."""
        return next((name for name, each in self.get_all_adapters().items() if each.lora_id == lora_id), lora_id)

    async def acquire(self, lora_name: Any) -> Any:
        self._acquiring += 1
        try:
            taken = await super().acquire(lora_name)
            if (call := self._call()) is not None:
                call.adapters.update([taken] if isinstance(taken, str) else filter(None, taken))
            return taken
        finally:
            self._acquiring -= 1

    async def release(self, lora_id: Any) -> None:
        """Does nothing: an adapter is free once no call or request uses it."""

    async def wait_for_unload(self, lora_id: str) -> None:
        while self._acquiring or self._calls_in_flight.use(lora_id):
            await asyncio.sleep(POLL_INTERVAL_S)
        self._counters.pop(lora_id, None)
        if self._on_unused is not None:
            await self._on_unused(lora_id)
