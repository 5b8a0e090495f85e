"""Resumes streams of ``/v1/completions``.

Their events carry token ids only with ``return_token_ids``. The router sets that field, and removes the ids from the
events unless the client has set it too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from sglang_kevlar.core import request_fields
from sglang_kevlar.router.relay.resume import prompt_usage, sampling, sse, token_stream
from sglang_kevlar.router.relay.resume.choice import Choice, Json, Output, Traits
from sglang_kevlar.router.relay.resume.continuation import events_of_success
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ResumeSettings, Worker
from sglang_kevlar.router.relay.resume.usage import wants_usage, with_counts
from sglang_kevlar.router.workers.server_info import ServerFacts

_PATH = "/v1/completions"
_DEFAULT_MAX_TOKENS = 16
#: This cannot match within a JSON string, where quotes are escaped.
_IDS = re.compile(rb',"token_ids":\[[0-9,]*\](?:,"prompt_token_ids":\[[0-9,]*\])?')
_CHOICE_FIELDS = {"index", "text", "logprobs", "finish_reason", "matched_stop", "token_ids", "prompt_token_ids"}
_EMPTY: tuple[object, ...] = (None, {}, [], "")


def traits(request: Mapping[str, Any], facts: ServerFacts) -> Traits:
    return token_stream.traits_of(request, facts, request_fields.first_unlisted(request, facts.fields.get(_PATH, ())))


def _gives_ids(request: Mapping[str, Any], facts: ServerFacts) -> bool:
    """Whether the worker knows ``return_token_ids``, and the request is plausible enough to add it."""
    declared = facts.fields.get(_PATH)
    is_plausible = "prompt" in request and isinstance(request.get("return_token_ids", False), bool)
    return is_plausible and (not declared or "return_token_ids" in declared)


def _with_fields(body: bytes, request: Json, added: Json) -> bytes:
    if added.keys() & request.keys():
        return msgspec.json.encode(request | added)
    return b"%b,%b" % (body.rstrip()[:-1], msgspec.json.encode(added)[1:])  # the prompt may be long


def _prompts(request: Json) -> list[str | list[int]]:
    prompt = request["prompt"]
    return [prompt] if isinstance(prompt, str) or isinstance(prompt[0], int) else prompt


class CompletionStream(token_stream.TokenStream):
    def __init__(
        self, path: str, body: bytes, request: dict[str, Any], facts: ServerFacts, settings: ResumeSettings
    ) -> None:
        super().__init__(path, body, request, facts, settings)
        self._hides_ids = _gives_ids(request, facts) and not request.get("return_token_ids")
        added: Json = {"return_token_ids": True} if self._hides_ids else {}
        if (
            isinstance(prompt := request.get("prompt"), str | list)
            and sampling.accepts_seed(request, facts)
            and token_stream.needs_replay(traits(request, facts), settings)
            and not _has_equal_prompts(prompt)
        ):
            added["seed"] = sampling.new_seed()
            self.request = {**request, "seed": added["seed"]}
        if added:
            self.first_body = _with_fields(body, request, added)
        self._completions: list[CompletionChoice] = []
        #: which of "sglext" and "usage" the client has received in an event without choices
        self._closed_with: set[str] = set()

    @staticmethod
    def is_reliable(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
        found = traits(request, facts)
        return _gives_ids(request, facts) and token_stream.resumes_without_replay(found, not settings.exact_only)

    @property
    def resumes_exactly_at_once(self) -> bool:
        found = traits(self.request, self._facts)
        return _gives_ids(self.request, self._facts) and token_stream.resumes_without_replay(found, False)

    def prefers_replay(self, facts: ServerFacts) -> bool:
        return sampling.is_repeatable(self.request, facts)

    @property
    def is_verbatim(self) -> bool:
        return not self._hides_ids

    def forward(self, events: bytes) -> bytes:
        self.transcript.append(events)
        return _IDS.sub(b"", events) if self._hides_ids else events

    def _lost_parameter(self) -> str:
        return traits(self.request, self._facts).lost_parameter

    @property
    def _wants_usage(self) -> bool:
        return wants_usage(self.request, self._facts)

    def _empty_choices(self) -> list[CompletionChoice]:
        """One choice for each sample of each prompt, in the order of their indices."""
        request = {name: value for name, value in self.request.items() if name not in request_fields.PER_ATTEMPT}
        request = {"max_tokens": _DEFAULT_MAX_TOKENS, **request}
        samples = int(request.get("n") or 1)
        choices: list[CompletionChoice] = []
        for at, prompt in enumerate(_prompts(request)):
            alone = {name: _of_prompt(name, value, at) for name, value in request.items()}
            for sample in range(samples):
                params = token_stream.params_of_sample(alone, sample, self._facts, "seed")
                choices.append(CompletionChoice(len(choices), prompt, params, self._facts))
        return choices

    async def _recorded_choices(self) -> list[Choice]:
        choices = self._empty_choices()
        counts_tokens = self._wants_usage or self.request.get("logprobs") is not None
        first: Json = {}
        async for event in sse.recorded(self.transcript):
            if event is None:
                continue
            first = first or event
            if event["choices"]:
                choices[event["choices"][0]["index"]].restore(event)
            else:
                self._closed_with.update(filter(event.get, ("sglext", "usage")))
        for choice in choices:
            choice.identity = choice.identity or _identity(first)
            if choice.has_started and not choice.has_ids and counts_tokens:
                raise CannotResumeError("its worker sent no token ids, without which tokens cannot be counted")
            if choice.missing_logprobs > 0 and not choice.is_finished:
                raise CannotResumeError("the log-probs of its last tokens were lost with the worker")
            if len(choices) > 1 and self._facts.repeats:
                choice.unconfirmed_tokens = None
        self._completions = choices
        return list(choices)

    async def _closing_events(self, worker: Worker) -> bytes:
        choices = self._completions
        wants_details = any(map(self.request.get, ("return_cached_tokens_details", "return_spec_tokens_details")))
        closing = {name: event for choice in choices for name, event in choice.closing_events.items()}
        events = [closing["sglext"]] if wants_details and "sglext" in closing.keys() - self._closed_with else []
        if self._wants_usage and "usage" not in self._closed_with:
            events.append(self._usage_event(closing.get("usage") or await self._any_usage_event(worker)))
        return b"".join(sse.encode(event | choices[-1].identity) for event in events)

    async def _any_usage_event(self, worker: Worker) -> Json:
        """A usage event in the worker's format, which differs between releases."""
        body: Json = {name: self.request[name] for name in ("model", "stream") if name in self.request}
        events: list[Json] = []
        body |= {"prompt": "a", "max_tokens": 1, "stream_options": {"include_usage": True}}
        await worker.stream(_PATH, body, lambda new: events.extend(events_of_success(new)), is_probe=True)
        if not events or not events[-1].get("usage"):
            raise ConnectionResetError("the worker's stream ended without usage")
        return events[-1]

    def _usage_event(self, template: Json) -> Json:
        choices = self._completions
        prompts = choices[:: int(self.request.get("n") or 1)]
        prompt_tokens = sum(len(choice.prompt_ids or ()) for choice in prompts)
        usage = with_counts(template["usage"], prompt_tokens, sum(len(choice.tokens) for choice in choices))
        if "cached_tokens" in (details := usage.get("prompt_tokens_details") or {}):
            usage["prompt_tokens_details"] = {**details, "cached_tokens": sum(one.cached_tokens for one in prompts)}
        return {**template, "usage": usage}


def _has_equal_prompts(prompt: str | list[Any]) -> bool:
    """Whether a batch repeats a prompt. The API has one seed for all, which would make their responses equal."""
    is_batch = isinstance(prompt, list) and bool(prompt) and not isinstance(prompt[0], int)
    return is_batch and len(set(map(msgspec.json.encode, prompt))) < len(prompt)


def _of_prompt(name: str, value: Any, at: int) -> Any:
    is_per_prompt = name in ("lora_path", "extra_key", "cache_salt") and isinstance(value, list) and value
    return value[at] if is_per_prompt else value


def _identity(event: Json) -> Json:
    return {name: event[name] for name in ("id", "created") if name in event}


def _read(event: Json) -> Output:
    (choice,) = event["choices"]
    finish = None
    if kind := choice.get("finish_reason"):
        finish = {"type": kind, "matched": choice.get("matched_stop")}
    logprobs = {name: entries for name, entries in (choice.get("logprobs") or {}).items() if entries is not None}
    return Output(choice["text"], choice.get("token_ids") or [], logprobs, finish, event)


class CompletionChoice(Choice):
    path = _PATH
    seed_field = "seed"
    max_tokens_field = "max_tokens"

    def __init__(self, index: int, prompt: str | list[int], params: Json, facts: ServerFacts) -> None:
        """``params``: the whole request for this choice alone. ``facts``: of the first worker."""
        # The Rust server of 1.0 ignores stop_regex and no_stop_trim on this route.
        is_rust_1_0 = facts.info.get("frontend") == "rust" and facts.version.startswith("1.0.")
        stops = sampling.Stops({"stop": params.get("stop")} if is_rust_1_0 else params, facts)
        super().__init__(prompt, params, traits(params, facts), stops)
        self._has_template = bool(facts.info.get("completion_template"))
        self._reports_cache = prompt_usage.reports_cache(facts)
        self._index = index
        #: the ``id`` and ``created`` of the choice's events
        self.identity: Json = {}
        #: Whether the first worker sent ids. Otherwise the choice has no tokens, so it is replayed and its text
        #: compared.
        self.has_ids = True
        #: how many tokens the first worker sent ahead of their log-probs; see `unconfirmed_tokens`
        self.missing_logprobs = 0
        #: the newest segment's events without choices, under "sglext" and "usage"
        self.closing_events: dict[str, Json] = {}

    @property
    def cached_tokens(self) -> int:
        """Of the newest segment, because the first worker would have reported its count only at the end."""
        details = self.closing_events.get("usage", {}).get("usage", {}).get("prompt_tokens_details") or {}
        return min(details.get("cached_tokens") or 0, len(self.prompt_ids or ()))

    def restore(self, event: Json) -> None:
        """Record an event of the first attempt."""
        (choice,) = event["choices"]
        if unknown := next((name for name in choice.keys() - _CHOICE_FIELDS if choice[name] not in _EMPTY), ""):
            raise CannotResumeError(f"its events have the field {unknown}, which the router cannot continue")
        self.identity = _identity(event)
        self.has_ids = "token_ids" in choice
        self.prompt_ids = choice.get("prompt_token_ids") or self.prompt_ids
        output = _read(event)
        echoed = (
            len(choice.get("prompt_token_ids") or ()) if self.params.get("echo") and self.params.get("logprobs") else 0
        )
        if self.params.get("logprobs") is not None:
            self.missing_logprobs += echoed + len(output.tokens) - len(output.logprobs.get("tokens", ()))
        self.add(output)

    async def echo_length(self, worker: Worker) -> int:
        if not self.params.get("echo"):
            return 0
        if isinstance(self.prompt, str):
            return len(self.prompt)
        body = {"model": worker.facts.served_name, "tokens": self.prompt}
        return len((await worker.ask("/v1/detokenize", body))["text"])

    def request(self, params: Json, prompt: str | list[int], offset: int) -> Json:
        body = {**params, "prompt": prompt, "return_token_ids": True}
        if self._reports_cache:  # for the failover's counts; the client gets the usage only if it has asked for it
            body["stream_options"] = {**(params.get("stream_options") or {}), "include_usage": True}
        if self.has_started:
            body.pop("echo", None)
        if offset and self._has_template:
            body["suffix"] = ""  # turns the template off, which the prompt's ids already include
        return body

    def reader(self, facts: ServerFacts) -> Callable[[Json], Output | None]:
        def read(event: Json) -> Output | None:
            if not event["choices"]:
                self.closing_events.update(dict.fromkeys(filter(event.get, ("sglext", "usage")), event))
                return None
            if not self.has_ids:
                event["choices"][0].pop("token_ids", None)
            elif "token_ids" not in event["choices"][0] and self.has_started:
                raise CannotResumeError("the next worker sends no token ids")
            return _read(event)

        return read

    def deliver(self, output: Output, offset: int) -> Json:
        event = output.event | self.identity
        choice = {**event["choices"][0], "index": self._index, "text": output.text, "token_ids": output.tokens}
        event["choices"] = [choice]
        prompt_ids = choice.pop("prompt_token_ids", None)
        if not self.params.get("return_token_ids"):
            del choice["token_ids"]
        elif not self.has_started:
            choice["prompt_token_ids"] = prompt_ids
        if not self.has_started:
            self.prompt_ids = prompt_ids
        self.add(output)
        choice["logprobs"] = output.logprobs if any(output.logprobs.values()) else None
        finish = output.finish or {}
        choice["finish_reason"], choice["matched_stop"] = finish.get("type"), finish.get("matched")
        if event.get("usage") and self.has_ids:
            event["usage"] = with_counts(event["usage"], len(self.prompt_ids or ()), len(self.tokens))
        return event
