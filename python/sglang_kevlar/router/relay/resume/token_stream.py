"""What the streams of ``/generate`` and ``/v1/completions`` share: each choice resumes alone, from its token ids."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Mapping
from typing import Any, Literal

from sglang_kevlar.core import request_fields
from sglang_kevlar.core.request_fields import Effect
from sglang_kevlar.router.relay.resume import sampling, sse
from sglang_kevlar.router.relay.resume.choice import Choice, Json, Traits
from sglang_kevlar.router.relay.resume.continuation import Continuation
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Client, RelayedStream, ResumeSettings, Worker
from sglang_kevlar.router.shared.carry_over import inexact_fields
from sglang_kevlar.router.workers.server_info import ServerFacts

#: Each choice that is resuming has a connection of its own. Further choices of a batch wait.
MAX_CONCURRENT_CHOICES = 128


def traits_of(fields: Mapping[str, Any], facts: ServerFacts, unlisted: str) -> Traits:
    """``fields``: those of a request and its sampling parameters. ``unlisted``: the name of one without a row."""
    response_format = fields.get("response_format")
    has_format = isinstance(response_format, dict) and response_format.get("type") != "text"
    return Traits(
        has_grammar=has_format or bool(request_fields.first_used(fields.get, Effect.GRAMMAR)),
        inexact_parameter=inexact_fields(fields, facts) or unlisted,
        lost_parameter=request_fields.first_used(fields.get, Effect.LOST_STATE, Effect.LOST_DATA),
        unlisted_parameter=unlisted,
    )


def needs_replay(traits: Traits, settings: ResumeSettings) -> bool:
    """Whether only a replay can resume the request. The router adds a seed to such a request, and to no other."""
    return not traits.lost_parameter and not resumes_without_replay(traits, not settings.exact_only)


def resumes_without_replay(traits: Traits, may_approximate: bool) -> bool:
    return not (traits.has_grammar or traits.lost_parameter) and (may_approximate or not traits.inexact_parameter)


def params_of_sample(params: Json, sample: int, facts: ServerFacts, seed_field: str) -> Json:
    """The parameters of a request for one of the ``n`` samples alone."""
    alone = {name: value for name, value in params.items() if name != "n"}
    if alone.get(seed_field) is not None:
        alone[seed_field] = sampling.seed_of_sample(int(alone[seed_field]), sample, facts)
    return alone


class TokenStream(RelayedStream):
    """Parses the recorded events at the first failure. From then on the choices hold what the client has."""

    _choices: list[Choice] | None = None
    _is_done = False

    @abstractmethod
    def _lost_parameter(self) -> str:
        """`Traits.lost_parameter` of any choice."""

    @abstractmethod
    async def _recorded_choices(self) -> list[Choice]:
        """All choices of the request, as the first attempt has left them."""

    async def _closing_events(self, worker: Worker) -> bytes:
        """The events that the client lacks between the last choice's end and ``[DONE]``."""
        return b""

    @property
    def is_complete(self) -> bool:
        last = self.transcript.last
        return (
            self._is_done or last.endswith(sse.DONE) or last.startswith(b'data: {"error"', last.rfind(b"\ndata:") + 1)
        )

    def why_unprotected(self, facts: ServerFacts) -> Literal["field", "replay"] | None:
        return "field" if self._lost_parameter() else super().why_unprotected(facts)

    async def resume(self, worker: Worker, client: Client) -> None:
        if parameter := self._lost_parameter():
            raise CannotResumeError(f"{parameter}: the data for the delivered tokens was lost with the worker")
        try:
            if self._choices is None:
                self._choices = await self._recorded_choices()
                self.close()
            await self._finish([choice for choice in self._choices if not choice.is_finished], worker, client)
            closing = await self._closing_events(worker)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise CannotResumeError("its request or a worker's event has an unexpected form") from error
        self._is_done = True
        client.write(closing + sse.DONE)

    async def _finish(self, choices: list[Choice], worker: Worker, client: Client) -> None:
        waiting = iter(choices)

        async def finish_waiting() -> None:
            for choice in waiting:
                await Continuation(choice, worker, client, self.settings).run()

        try:
            async with asyncio.TaskGroup() as tasks:
                for _ in choices[:MAX_CONCURRENT_CHOICES]:
                    tasks.create_task(finish_waiting())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
