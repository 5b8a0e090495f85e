"""Keeps the frontends of a launch in step: what one of them changes in the worker groups, all of them have to know.

Only the first frontend sends control requests to the groups. It writes every change into the run directory
(`weights.update_log`), from where the others take it over (`shared_port.follower`). While weights change, the others
hold their requests.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from fastapi import HTTPException
from sglang.srt.managers.io_struct import PauseGenerationReqInput
from starlette.types import Scope

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.streams.peers.forward import Forwarder, UnreachableError
from sglang_kevlar.streams.shared_port.call_table import CALLS
from sglang_kevlar.streams.shared_port.calls import CallServer, FrontendGoneError, call, during
from sglang_kevlar.streams.shared_port.ports import address_of
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.weights import control_guards
from sglang_kevlar.weights.rolling_plan import InUse

if TYPE_CHECKING:
    from sglang.srt.managers.tokenizer_manager import TokenizerManager

    from sglang_kevlar.core.groups import WorkerGroups
    from sglang_kevlar.core.journal import Journal
    from sglang_kevlar.weights.admin import WeightsAdmin

logger = logging.getLogger(__name__)

#: seconds that another frontend has to answer any other call, and to answer a client's request that all of them get
PATIENCE = 5.0
ANSWER_TIME = 30.0
#: Seconds between two looks whether a frontend has noticed that a group is lost, and how many of them are enough.
LOOK, LOOKS = 0.02, 50
#: what a frontend needs that does not answer
_UNKNOWN = InUse(1, None)


class SiblingFrontends:
    """The other frontends of this launch, as one of them sees them."""

    def __init__(
        self,
        plan: LaunchPlan,
        paths: Paths,
        manager: TokenizerManager,
        weights: WeightsAdmin,
        groups: WorkerGroups,
        journal: Journal,
    ) -> None:
        """The other frontends call methods of ``manager`` and of the rolling update in ``weights``. They ask about
        drained ``groups``, and about the requests in ``journal`` that may have crashed a group."""
        self._plan = plan
        self._weights = weights
        self._groups = groups
        self._journal = journal
        self.is_first = paths.frontend == 0
        self._manager = manager
        self._paths = paths
        self._others = {n: Paths(paths.run_dir, n) for n in range(plan.frontends) if n != paths.frontend}
        self.first = Paths(paths.run_dir)
        # A new request with an Idempotency-Key would be refused if it seemed to come from another frontend.
        self.forwarder = Forwarder(None)
        self._changing = asyncio.Lock()
        self._server = CallServer(paths.calls, self._handler_of)

    def _handler_of(self, name: str) -> Any:
        """The method for a name in `CALLS`. Resolved at each call, because plugins replace methods and owners later."""
        owners = {"siblings": self, "follower": self._weights.rolling, "manager": self._manager}
        return getattr(owners[CALLS[name].owner], name)

    async def start(self) -> None:
        """To be called on the event loop."""
        await self._server.start()
        if self.is_first:
            await self.have_all_catch_up()
        drained = await self.tell("drained")
        for group, grace in next(iter(drained.values()), {}).items():
            await self._manager.drain_group(group, grace)

    async def close(self) -> None:
        self._server.close()
        await self.forwarder.close()

    # ---- all frontends -------------------------------------------------------------------------------------------

    async def _ask_all(self, name: str, *arguments: Any) -> dict[int, Any]:
        """Call a method of all others. The result has their answers, or why there is none."""
        patience = None if CALLS[name].waits_for_requests else PATIENCE
        calls = [asyncio.wait_for(call(other.calls, name, *arguments), patience) for other in self._others.values()]
        answers = dict(zip(self._others, await asyncio.gather(*calls, return_exceptions=True), strict=True))
        for number, answer in answers.items():
            if isinstance(answer, BaseException) and not isinstance(answer, FrontendGoneError):
                logger.error("frontend %d did not follow %s: %s", number, name, answer or type(answer).__name__)
        return answers

    async def tell(self, name: str, *arguments: Any) -> dict[int, Any]:
        """Call a method of all others. The result has the answers of those that are there."""
        answers = await self._ask_all(name, *arguments)
        return {number: answer for number, answer in answers.items() if not isinstance(answer, BaseException)}

    async def too(self, name: str, *arguments: Any) -> None:
        """If this is the first frontend, let the others call the same method."""
        if self.is_first:
            await self.tell(name, *arguments)

    async def repeat(self, scope: Scope, body: bytes) -> None:
        """Send a client's request to all others, too. Returns when they have answered."""
        await asyncio.gather(*(self._status_of(paths, scope, body) for paths in self._others.values()))

    async def any_can(self, scope: Scope) -> bool:
        """Whether another frontend answers a request without a body with success."""
        asked = [asyncio.ensure_future(self._status_of(paths, scope, b"")) for paths in self._others.values()]
        try:
            for answer in asyncio.as_completed(asked):
                if await answer == 200:
                    return True  # without waiting for one that stands still
            return False
        finally:
            for each in asked:
                each.cancel()

    async def _status_of(self, paths: Paths, scope: Scope, body: bytes) -> int:
        """The status with which another frontend answers a client's request. 0 if it does not answer."""
        try:
            async with asyncio.timeout(ANSWER_TIME):
                response = await self.forwarder.ask(address_of(paths.passed_on), scope, body)
        except (UnreachableError, TimeoutError):
            return 0
        response.release()
        return response.status

    def described(self, seen: Mapping[int, Any]) -> list[dict[str, Any]]:
        """``frontends`` of /kevlar/status. ``seen``: the others that have answered."""
        there = {self._paths.frontend, *seen}
        names = sorted({self._paths.frontend, *self._others})
        return [{"name": str(n), "state": "current" if n in there else "gone", "url": ""} for n in names]

    def drained(self) -> dict[int, float]:
        """The groups that are drained, and in how many seconds their requests move."""
        now, known = time.monotonic(), map(self._groups.known, self._groups.ids())
        return {g.id: seconds for g in known if g is not None and (seconds := g.moves_in(now)) is not None}

    # ---- changes -------------------------------------------------------------------------------------------------

    async def change(self, name: str, request: Any, do: Callable[[], Awaitable[Any]]) -> Any:
        """Call a method of the tokenizer manager that changes groups, which is ``do`` here, at the first frontend."""
        if not self.is_first:
            return await self.ask_first(name, request)
        if name in control_guards.WEIGHTS:  # no request may run meanwhile, unless generation is paused
            async with self._changing:
                await self._until_all_answer(name)
                async with self._held(messages_api.aborts_all_requests(request)):
                    return await do()
        result = await do()
        if isinstance(request, PauseGenerationReqInput) and request.mode == "abort":
            await self.tell("abort_all", request)
        return result

    async def ask_first(self, name: str, request: Any) -> Any:
        try:
            answer = await call(self.first.calls, name, request)
            await call(self.first.calls, "have_all_catch_up")
            return answer
        except FrontendGoneError as gone:
            raise HTTPException(503, f"{name}: the frontend that does this starts again: try again") from gone

    async def _until_all_answer(self, name: str) -> None:
        """Wait for frontends that stand still, before any of the others holds its requests for them.

        The launcher ends those that do not go on.
        """
        patience = self._plan.kevlar.control_timeout
        try:
            async with asyncio.timeout(patience):
                while TimeoutError in map(type, (await self._ask_all("drained")).values()):
                    pass  # it could have been asked anything
        except TimeoutError:
            raise HTTPException(503, f"{name}: a frontend does not answer for {patience:g} s: try again") from None

    @asynccontextmanager
    async def _held(self, abort: bool) -> AsyncIterator[None]:
        """Let the others hold new requests, when their running ones have ended."""

        async def enter(paths: Paths) -> Any:
            context = during(paths.calls, "hold", abort)
            try:
                await context.__aenter__()
            except FrontendGoneError:
                return None
            return context

        # They are asked at the same time, or new requests would wait for the running ones of one after the other. They
        # are let go at the same time, too, or new requests would wait for a frontend that stands still meanwhile.
        contexts = await asyncio.gather(*map(enter, self._others.values()))
        try:
            yield
        finally:
            await asyncio.gather(*(held.__aexit__(None, None, None) for held in contexts if held is not None))

    async def have_all_catch_up(self) -> InUse:
        """Let the others take over all changes. Returns what they still need of weights that are being replaced."""
        answers = (await self._ask_all("catch_up", self._weights.rolling.progress(), self._manager.is_pause)).values()
        # The requests of a frontend that is gone have ended with it.
        there = [answer for answer in answers if not isinstance(answer, FrontendGoneError)]
        return InUse.by_all(_UNKNOWN if isinstance(answer, BaseException) else answer for answer in there)

    @property
    def changing(self) -> bool:
        """Whether a change of all groups' weights is under way."""
        return self._changing.locked()

    # ---- groups that are lost ------------------------------------------------------------------------------------

    async def judge(self, group: int, epoch: int) -> None:
        """If this frontend has the only request that may have ended the group, note that."""
        _, blamed = self._journal.blamed.get(group, (epoch, []))
        if len(blamed) == 1 and not any((await self.tell("suspects", group, epoch)).values()):
            self._journal.confirm_only_suspect(blamed[0])

    async def suspects(self, group: int, epoch: int) -> int:
        """How many requests of this frontend may have ended the group."""
        blamed = self._journal.blamed
        for _ in range(LOOKS):
            if (lost := blamed.get(group)) is not None and lost[0] >= epoch:
                return len(lost[1]) if lost[0] == epoch else 0
            await asyncio.sleep(LOOK)
        return 1  # it has not noticed the end, so nobody knows
