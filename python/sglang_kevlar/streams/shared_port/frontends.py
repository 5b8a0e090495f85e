"""Keeps the frontends of a launch consistent: all of them must know of every change to the worker groups.

Only the first frontend sends control requests to the groups. It logs every change in the run directory
(`weights.update_log`), from which the followers apply it (`shared_port.follower`). While weights change, the followers
hold new requests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

from fastapi import HTTPException
from sglang.srt.managers.io_struct import PauseGenerationReqInput
from starlette.types import Scope

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.server.endpoints import first_success
from sglang_kevlar.streams.peers.forward import UNIX, Forwarder, UnreachableError
from sglang_kevlar.streams.shared_port.call_table import CALLS
from sglang_kevlar.streams.shared_port.calls import CallServer, FrontendGoneError, call, during
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.weights import control_guards
from sglang_kevlar.weights.rolling_plan import InUse

if TYPE_CHECKING:
    from sglang.srt.managers.tokenizer_manager import TokenizerManager

    from sglang_kevlar.core.dispatcher import Dispatcher
    from sglang_kevlar.core.evidence import EpochId
    from sglang_kevlar.weights.admin import WeightsAdmin

logger = logging.getLogger(__name__)

#: for a call to another frontend, unless the call waits for running requests
CALL_TIMEOUT_S = 5.0
#: for the response to a client's request that is repeated to another frontend
RESPONSE_TIMEOUT_S = 30.0
#: An unresponsive frontend is assumed to use the old weights and every group.
_UNKNOWN = InUse(1, None)


class SharedPortFrontends:
    """One frontend's connection to the other frontends of its launch."""

    def __init__(
        self,
        plan: LaunchPlan,
        paths: Paths,
        manager: TokenizerManager,
        weights: WeightsAdmin,
        dispatcher: Dispatcher[Any],
    ) -> None:
        """``paths`` identifies this frontend. The other frontends call methods of ``manager`` and of the rolling update
        in ``weights``. They also tell the ``dispatcher`` of their poison requests."""
        self._plan = plan
        self._weights = weights
        self._dispatcher = dispatcher
        self.is_first = paths.frontend == 0
        self._manager = manager
        self._paths = paths
        self._others = {n: Paths(paths.run_dir, n) for n in range(plan.frontends) if n != paths.frontend}
        self.first = Paths(paths.run_dir)
        # Unnamed, because a new request with an Idempotency-Key is refused if it is marked as forwarded by a peer.
        self.forwarder = Forwarder(None)
        self._changing = asyncio.Lock()
        #: releases the followers from the change under way; None unless they were told to hold for one
        self._holds: AsyncExitStack | None = None
        self._server = CallServer(paths.calls, self._handler_of)

    def _handler_of(self, name: str) -> Any:
        """The method for a name in `CALLS`. Resolved at each call, because plugins replace methods and owners later."""
        owners = {"frontends": self, "follower": self._weights.rolling, "manager": self._manager}
        return getattr(owners[CALLS[name].owner], name)

    async def start(self) -> None:
        """Begin to serve calls, and catch up with what has changed before. Call it on the event loop."""
        await self._server.start()
        if self.is_first:
            await self.have_all_catch_up()
        else:
            self._manager.saved_drains.restore()
            self._manager.failover.route()

    async def close(self) -> None:
        self._server.close()
        await self.forwarder.close()

    # ---- all frontends -------------------------------------------------------------------------------------------

    async def _call_all(self, name: str, *arguments: Any) -> dict[int, Any]:
        """Call a method in all other frontends. Returns the result or the exception of each, by frontend number."""
        timeout_s = None if CALLS[name].waits_for_requests else CALL_TIMEOUT_S
        calls = [asyncio.wait_for(call(other.calls, name, *arguments), timeout_s) for other in self._others.values()]
        results = dict(zip(self._others, await asyncio.gather(*calls, return_exceptions=True), strict=True))
        for number, result in results.items():
            if isinstance(result, BaseException) and not isinstance(result, FrontendGoneError):
                logger.error("Call %s to frontend %d failed: %s", name, number, str(result) or type(result).__name__)
        return results

    async def call_others(self, name: str, *arguments: Any) -> dict[int, Any]:
        """Call a method in all other frontends. Returns the results of the calls that succeeded, by frontend number."""
        results = await self._call_all(name, *arguments)
        return {number: result for number, result in results.items() if not isinstance(result, BaseException)}

    async def too(self, name: str, *arguments: Any) -> None:
        """In the first frontend, call the method ``name`` in all followers. In a follower, do nothing."""
        if self.is_first:
            await self.call_others(name, *arguments)

    async def repeat(self, scope: Scope, body: bytes) -> None:
        """Send a client's request to all other frontends, and wait for their responses."""
        await asyncio.gather(*(self._succeeds(paths, scope, body) for paths in self._others.values()))

    async def any_succeeds(self, scope: Scope) -> bool:
        """Whether any other frontend responds to this bodiless request with 200."""
        probes = {number: self._succeeds(paths, scope, b"") for number, paths in self._others.items()}
        return any((await first_success(probes, RESPONSE_TIMEOUT_S)).values())

    async def _succeeds(self, paths: Paths, scope: Scope, body: bytes) -> bool:
        """Forward a client's request to another frontend. Returns whether that responds with 200."""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                response = await self.forwarder.ask(UNIX + paths.passed_on, scope, body)
        except (UnreachableError, TimeoutError):
            return False
        response.release()
        return response.status == 200

    def frontends_status(self, seen: Mapping[int, Any]) -> list[dict[str, Any]]:
        """The field ``frontends`` of /kevlar/status. ``seen``: the other frontends that have responded."""
        alive = {self._paths.frontend, *seen}
        names = sorted({self._paths.frontend, *self._others})
        return [{"name": str(n), "state": "current" if n in alive else "gone", "url": ""} for n in names]

    def ping(self) -> None: ...

    # ---- changes -------------------------------------------------------------------------------------------------

    async def change(self, name: str, request: Any, do: Callable[[], Awaitable[Any]]) -> Any:
        """Run the tokenizer manager's method ``name``, which changes the groups, in the first frontend.

        ``do`` runs that method in this process.
        """
        if not self.is_first:
            return await self.ask_first(name, request)
        if name in control_guards.WEIGHTS:  # no request may run meanwhile, unless generation is paused
            abort = messages_api.aborts_all_requests(request)
            async with self._changing, AsyncExitStack() as holds:
                await holds.enter_async_context(self._followers_holding(name, abort))
                self._holds = holds
                try:
                    return await do()
                finally:
                    self._holds = None
        result = await do()
        if isinstance(request, PauseGenerationReqInput) and request.mode == "abort":
            await self.call_others("abort_all", request)
        return result

    async def ask_first(self, name: str, request: Any) -> Any:
        try:
            result = await call(self.first.calls, name, request)
            await call(self.first.calls, "have_all_catch_up")
            return result
        except FrontendGoneError as gone:
            raise HTTPException(
                503, f"{name}: the first frontend, which handles this, is restarting; try again"
            ) from gone

    async def _wait_until_responsive(self, name: str) -> None:
        """Wait until no frontend is stalled, so that the healthy ones do not hold their requests for a stalled one.

        The launcher kills a frontend that does not recover.
        """
        timeout_s = self._plan.kevlar.control_timeout
        try:
            async with asyncio.timeout(timeout_s):
                while TimeoutError in map(type, (await self._call_all("ping")).values()):
                    pass
        except TimeoutError:
            raise HTTPException(503, f"{name}: a frontend has not responded for {timeout_s:g} s; try again") from None

    @asynccontextmanager
    async def followers_released(self, name: str) -> AsyncIterator[None]:
        """Let the followers serve while the change ``name`` waits for a group's restart, see `UpdateLock.suspended`."""
        holds = self._holds
        if holds is not None:
            await holds.aclose()
        yield
        if holds is None or holds is not self._holds:
            return
        # As in this frontend, the requests that have begun meanwhile are not aborted.
        async with AsyncExitStack() as again:
            await again.enter_async_context(self._followers_holding(name, abort=False))
            if holds is self._holds:  # else the caller has left, and nothing would release the followers
                holds.push_async_exit(again.pop_all())

    @asynccontextmanager
    async def _followers_holding(self, name: str, abort: bool) -> AsyncIterator[None]:
        """Make the followers finish or ``abort`` their running requests, and hold new ones for the change ``name``."""
        await self._wait_until_responsive(name)

        async def enter(paths: Paths) -> Any:
            context = during(paths.calls, "hold", abort)
            try:
                await context.__aenter__()
            except FrontendGoneError:
                return None
            return context

        # Enter concurrently, or new requests would wait for each follower's running requests in sequence. Release
        # concurrently too, or they would wait for a follower that has stalled meanwhile.
        contexts = await asyncio.gather(*map(enter, self._others.values()))
        try:
            yield
        finally:
            await asyncio.gather(*(held.__aexit__(None, None, None) for held in contexts if held is not None))

    async def have_all_catch_up(self) -> InUse:
        """Make the followers apply all changes. Returns the old weights and the groups that they still use."""
        results = (await self._call_all("catch_up", self._weights.rolling.progress(), self._manager.is_pause)).values()
        # The requests of a frontend that has exited have ended with it.
        alive = [result for result in results if not isinstance(result, FrontendGoneError)]
        return InUse.by_all(_UNKNOWN if isinstance(result, BaseException) else result for result in alive)

    @property
    def changing(self) -> bool:
        """Whether a change of all groups' weights is under way."""
        return self._changing.locked()

    # ---- poison requests -----------------------------------------------------------------------------------------

    def poison_found(self, digest: bytes, refusal: str, epochs: list[EpochId]) -> None:
        """Another frontend has refused a poison request, see `RequestHooks.on_poison`."""
        self._dispatcher.detector.refused.add(digest, refusal)
        self._dispatcher.detector.on_poison_elsewhere(epochs)
