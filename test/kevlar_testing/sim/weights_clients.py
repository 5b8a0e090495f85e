"""What `weights_world` and `rollout_world` share: each token's id says which weights have computed it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any

from kevlar_testing.event_loops import VirtualLoop
from kevlar_testing.fakes.frontend_fakes import AbortReq, TokenizedGenerateReqInput, tokenized, tokens_of
from kevlar_testing.sim.controllers_world import PROMPT, ControllersWorld
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.journal import Entry


@dataclass(eq=False)
class Response:
    number: int
    length: int
    is_streamed: bool
    tokens: list[int] = field(default_factory=list)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event, repr=False)

    @property
    def rid(self) -> str:
        return f"r{self.number}"

    def request(self) -> TokenizedGenerateReqInput:
        """With a prompt of its own, so that no other request is refused as a repetition of it."""
        return tokenized(self.rid, [self.number] * PROMPT, self.length, stream=self.is_streamed)


class TracingWorld(ControllersWorld):
    """Its clients keep their tokens. A subclass says what is wrong with a response."""

    def __init__(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super().__init__(loop, args)
        #: those that have not ended
        self.responses: dict[str, Response] = {}
        self.completed = 0

    def expect(self, holds: object, violation: str) -> None:
        """As ``assert``, in code that the frontend calls: it would take an exception for one request's failure."""
        if not holds:
            self.errors_elsewhere.append(AssertionError(violation))

    def check_output(self, response: Response, entry: Entry, is_last: bool) -> None:
        raise NotImplementedError

    def check_error(self, response: Response, kind: str) -> None:
        raise NotImplementedError

    def new_response(self) -> Response:
        self.submitted += 1
        response = Response(self.submitted, self.random.randint(3, 40), self.random.random() < 0.7)
        self.responses[response.rid] = response
        return response

    def send(self, response: Response) -> None:
        self.actor.submit(response.request(), None)

    async def deliver(self, batch: Any) -> None:
        for rid, tokens, reason in zip(batch.rids, tokens_of(batch), batch.finished_reasons, strict=True):
            if (response := self.responses.get(rid)) is None:
                continue
            response.tokens += tokens
            if response.is_streamed or reason is not None:
                self.check_output(response, self.actor.journal.get(rid), is_last=reason is not None)
            if reason is not None:
                self.expect(len(response.tokens) == response.length, f"tokens are lost or repeated: {response}")
                self.completed += 1
                self.responses.pop(rid).has_ended.set()
        await super().deliver(batch)

    def forget_output(self, rid: str) -> None:
        self.text.pop(rid, None)
        if (response := self.responses.get(rid)) is not None:
            self.expect(not response.is_streamed, f"a stream starts again: {response}")
            response.tokens.clear()

    def finish_aborted(self, abort: AbortReq) -> None:
        super().finish_aborted(abort)
        if (response := self.responses.pop(abort.rid, None)) is not None:
            self.check_error(response, (abort.finished_reason or {}).get("err_type", "aborted"))
            response.has_ended.set()

    async def crash_frontend(self) -> None:
        self.responses.clear()
        await super().crash_frontend()

    async def amid(self, work: Coroutine[Any, Any, None], faults: dict[Callable[..., Any], float]) -> None:
        """Do ``work`` while requests arrive and ``faults`` strike, each as often as its weight says."""

        async def arrive() -> None:
            while True:
                await asyncio.sleep(self.random.expovariate(2))
                if len(self.responses) < 12:
                    self.send(self.new_response())

        async def strike() -> None:
            while not working.done():
                await asyncio.sleep(self.random.expovariate(1 / mean_gap_s))
                (fault,) = self.random.choices([*faults], [*faults.values()])
                self.note(fault.__name__)
                await fault(self)

        mean_gap_s = self.random.choice([2, 5, 10])
        working, arriving, striking = (asyncio.ensure_future(self.watched(each)) for each in (work, arrive(), strike()))
        await self.until(lambda: working.done() and striking.done(), "the work is done")
        arriving.cancel()

    def note(self, event: str) -> None:
        """Pytest shows the events of a run that fails."""
        print(f"{self.loop.now:.2f} {event}")
