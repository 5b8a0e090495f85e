"""What the streams of ``/generate`` and ``/v1/completions`` share: each choice resumes alone, from its token ids."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Collection, Mapping
from typing import Any

from sglang_kevlar.router.relay.resume import sampling, sse
from sglang_kevlar.router.relay.resume.choice import Choice, Json, Traits
from sglang_kevlar.router.relay.resume.continuation import Continuation
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Client, RelayedStream, ResumeSettings, Worker
from sglang_kevlar.router.workers.server_info import ServerFacts

#: Each choice that is resuming has a connection of its own. Further choices of a batch wait.
MAX_CONCURRENT_CHOICES = 128

GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")
#: Sampling parameters of both APIs that resume exactly, or that `sampling.non_additive_parameter` names.
COMMON_PARAMETERS = frozenset(
    {
        *("temperature", "top_p", "top_k", "min_p", "n", "logit_bias", "ignore_eos", "skip_special_tokens"),
        *("frequency_penalty", "presence_penalty", "repetition_penalty"),
        *("stop", "stop_token_ids", "stop_regex", "no_stop_trim", *GRAMMARS),
    }
)
#: Fields that belong to one attempt.
ATTEMPT_FIELDS = frozenset({"rid", "bootstrap_host", "bootstrap_port", "bootstrap_room", "disagg_prefill_dp_rank"})
#: Request fields of both APIs that do not depend on where the prompt ends.
COMMON_FIELDS = ATTEMPT_FIELDS | {
    *("stream", "lora_path", "priority", "extra_key", "cache_salt", "custom_labels", "session_id"),
    *("routed_dp_rank", "data_parallel_rank", "images_config", "mm_processor_kwargs", "routed_experts_start_len"),
}


def unknown_field(fields: Mapping[str, Any], known: Collection[str], declared: Collection[str] = ()) -> str:
    """The first field whose effect on a resume is unknown, or an empty string.

    ``declared``: the fields that the worker reads, if it says so. It ignores all others.
    """
    unknown = (name for name, value in fields.items() if name not in known and value not in (None, {}, [], ""))
    return next((name for name in unknown if not declared or name in declared), "")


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

    def __init__(
        self, path: str, body: bytes, request: dict[str, Any], facts: ServerFacts, settings: ResumeSettings
    ) -> None:
        super().__init__(path, body, request, facts, settings)
        self._facts = facts
        self._choices: list[Choice] | None = None
        self._is_done = False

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
