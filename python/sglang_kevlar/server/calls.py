"""The calls of clients that are under way: which requests belong to an id, and which LoRA adapters are in use.

Upstream has two books of its own that can be wrong. It finds a request by its id, but the answers of a call with
several texts or ``n > 1`` get other ids than the client gave. And it counts how often each adapter was taken and given
back, so that one call that takes more than it gives back makes every later unload wait for ever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from sglang.srt.lora.lora_registry import LoRARegistry

from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.server.in_flight import SglangRequest

#: seconds between two looks whether an adapter is still used
LOOK = 0.02


class ActiveCalls:
    """Also remembers aborts that come before a request is submitted, while a thread still tokenizes its text.

    Upstream does not need that: it tokenizes on the event loop, so no abort can come between the text and the request.
    """

    def __init__(self, in_flight: Mapping[str, SglangRequest]) -> None:
        self._in_flight = in_flight
        self._calls: set[Call] = set()
        #: by each id that a client gave: one for a whole call, or one for each text of it
        self._named: dict[str, Call] = {}

    def begins(self, rid: Any) -> Call:
        """``rid``: what the client gave as the id. It may be anything, because nothing has checked it yet."""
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
            await asyncio.sleep(LOOK)

    # ---- aborts

    @staticmethod
    def tokenizes(call: Call | None, text: Any) -> None:
        """``text`` is upstream's object of one text, which still has the id that the client knows."""
        if call is not None:
            call.tokenizes = True
            # SGLang copies the object for each of its responses. The copies keep this attribute, and get other ids.
            text.kevlar_text = text.rid

    def abort_all(self) -> None:
        for call in self._calls:
            call.all_aborted |= call.tokenizes

    def abort(self, rid: str, states: Mapping[str, Any]) -> list[str]:
        """The requests that the client means by ``rid``. Those that are submitted later are aborted, too.

        ``states``: upstream's states of requests, by their ids."""
        call = self._named.get(rid)
        if call is None:
            return []
        call.aborted.add(rid)
        return [name for name in call.requests if name in states and self._is_meant(call, states[name])]

    def submitted(self, call: Call | None, rid: str, state: Any) -> bool:
        """Note a request of a call. Returns whether it was aborted before. ``state`` is upstream's, if it has one."""
        if call is not None:
            call.requests.append(rid)
        aborted = call is not None and (call.all_aborted or self._is_meant(call, state))
        return aborted or (state is not None and state.abort_sent)

    @staticmethod
    def _is_meant(call: Call, state: Any) -> bool:
        """Whether the client has aborted the whole call, or the text to which the request belongs."""
        if len(call.names) == 1:
            return bool(call.aborted)
        return state is not None and getattr(state.obj, "kevlar_text", None) in call.aborted

    # ---- adapters

    def use(self, adapter: str) -> bool:
        """Whether a call or a request needs the adapter with this ``lora_id``."""
        return any(adapter in call.adapters and call.runs(self._in_flight) for call in self._calls) or any(
            request.adapter == adapter for request in self._in_flight.values()
        )


class AdapterRegistry(LoRARegistry):  # type: ignore[misc]
    """Upstream's registry of LoRA adapters, which looks at what is under way where upstream counts."""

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
        self._under_way = calls
        self._call = call
        #: how many calls are just taking adapters, whose ids are not known yet
        self._taking = 0

    async def acquire(self, lora_name: Any) -> Any:
        self._taking += 1
        try:
            taken = await super().acquire(lora_name)
            if (call := self._call()) is not None:
                call.adapters.update([taken] if isinstance(taken, str) else filter(None, taken))
            return taken
        finally:
            self._taking -= 1

    async def release(self, lora_id: Any) -> None:
        """Does nothing: an adapter is free when nothing uses it."""

    async def wait_for_unload(self, lora_id: str) -> None:
        while self._taking or self._under_way.use(lora_id):
            await asyncio.sleep(LOOK)
        self._counters.pop(lora_id, None)
        if self._on_unused is not None:
            await self._on_unused(lora_id)


class WorkersAdapters(AdapterRegistry):
    """The registry of a router. Adapters are loaded at the workers, so every name is sent on, and is its own id."""

    async def get_unregistered_loras(self, lora_name: Any) -> list[str]:
        return []

    async def acquire(self, lora_name: Any) -> Any:
        return lora_name
