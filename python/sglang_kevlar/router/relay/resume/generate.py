"""Resumes streams of ``/generate``, whose events carry token ids."""

from __future__ import annotations

import asyncio
import re
import uuid
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from sglang_kevlar.http_common import response_marks
from sglang_kevlar.router.relay.resume import generate_request, prompt_usage, sampling, sse
from sglang_kevlar.router.relay.resume.choice import Choice, Json, Output
from sglang_kevlar.router.relay.resume.generate_request import SEED_FIELD
from sglang_kevlar.router.relay.resume.newest_events import NewestEvents
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ResumeSettings
from sglang_kevlar.router.relay.resume.token_stream import TokenStream, params_of_sample, resumes_without_replay
from sglang_kevlar.router.shared.worker_meta import joined
from sglang_kevlar.router.workers.server_info import ServerFacts

_INDEX = re.compile(rb'"index": ?(\d+)')
_OUTPUT_LOGPROBS = ("output_token_logprobs", "output_top_logprobs", "output_token_ids_logprobs")
#: Fields of ``meta_info`` that describe the prompt. They stay as the first worker reported them.
_PROMPT_META = frozenset(
    {
        *("id", "prompt_tokens", "cached_tokens", "cached_tokens_details", "prefill_weight_versions"),
        *("input_token_logprobs", "input_top_logprobs", "input_token_ids_logprobs"),
    }
)
#: Fields of ``meta_info`` that only a choice's last event has.
_FINAL_META = ("weight_versions", "e2e_latency")
#: Any other list in an event may have an entry for each token, which a new worker has only for its own tokens.
_KNOWN_LISTS = _PROMPT_META | {*_OUTPUT_LOGPROBS, *_FINAL_META, "output_ids", "prompt_token_ids"}


class GenerateStream(TokenStream):
    has_early_headers = True

    def __init__(
        self, path: str, body: bytes, request: dict[str, Any], facts: ServerFacts, settings: ResumeSettings
    ) -> None:
        super().__init__(path, body, request, facts, settings)
        if (seeded := generate_request.with_seeds(request, facts, settings)) is not None:
            self.request, self.first_body = seeded, msgspec.json.encode(seeded)
        self._is_cumulative = facts.repeats
        self._is_indexed = generate_request.is_indexed(request, facts)
        self._newest = NewestEvents(settings.budget)
        is_python_1_0 = not facts.is_before_1_0 and facts.info.get("frontend") == "python"
        self.sends_faults_with_done = is_python_1_0 and not self._is_indexed

    @staticmethod
    def is_reliable(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
        return resumes_without_replay(generate_request.traits(request, facts), not settings.exact_only)

    @property
    def is_recorded(self) -> bool:
        return super().is_recorded and not self._newest.is_lost

    @property
    def resumes_exactly_at_once(self) -> bool:
        traits = generate_request.traits(self.request, self._facts)
        return resumes_without_replay(traits, may_approximate=False) and not self.request.get("require_reasoning")

    def prefers_replay(self, facts: ServerFacts) -> bool:
        return generate_request.is_any_repeatable(self.request, facts)

    def forward(self, events: bytes) -> bytes:
        if not self._is_cumulative:
            self.transcript.append(events)
            return events
        self.transcript.last = events
        if self._is_indexed:
            for event in events.split(b"\n\n"):
                if (at := event.rfind(b'"index":')) >= 0 and (index := _INDEX.match(event, at)):
                    self._newest.put(index[1], event)
        elif events.startswith(b"data:") or b"\ndata:" in events:  # not only a comment
            self._newest.put(b"0", events)
        return events

    def close(self) -> None:
        super().close()
        self._newest.close()

    async def abort_events(self, event: bytes) -> bytes:
        """The end of a stream that has had no output since a worker aborted one of its choices with ``event``.

        Raises CannotResumeError, TranscriptLostError.
        """
        if self._choices is None and not self._is_indexed:
            return event + sse.DONE  # it follows on what the client has
        choices = self._choices or await self._recorded_choices()
        abort = next(sse.decode(event))
        assert abort is not None
        unfinished = (each for each in choices if isinstance(each, GenerateChoice) and not each.is_finished)
        return b"".join(sse.encode(choice.abort(abort)) for choice in unfinished) + sse.DONE

    def _lost_parameter(self) -> str:
        return generate_request.traits(self.request, self._facts).lost_parameter

    async def _recorded_choices(self) -> list[Choice]:
        choices = [
            GenerateChoice(body, sample, self._facts)
            for body, sample in generate_request.split(self.request, self._facts)
        ]
        if self._is_indexed:
            for index, choice in enumerate(choices):
                choice.index = index
        async for event in sse.recorded(self.transcript):
            if event is not None:
                choices[event.get("index", 0)].restore(event)
        for events in self._newest.events():
            if (event := next(sse.decode(events[events.rfind(b"\ndata:") + 1 :]))) is not None:
                choices[event.get("index", 0)].restore(event)
            await asyncio.sleep(0)
        return list(choices)


class _Reader:
    """Turns the events of one request into outputs, whether the worker streams cumulatively or incrementally."""

    def __init__(self, is_cumulative: bool) -> None:
        self._is_cumulative = is_cumulative
        self._characters = self._tokens = 0

    def __call__(self, event: Json) -> Output:
        meta, text, tokens = event["meta_info"], event.get("text") or "", event.get("output_ids") or []
        logprobs = {name: meta[name][self._tokens :] for name in _OUTPUT_LOGPROBS if meta.get(name) is not None}
        new_text, new_tokens = text[self._characters :], tokens[self._tokens :]
        if self._is_cumulative:
            self._characters, self._tokens = len(text), len(tokens)
        return Output(new_text, new_tokens, logprobs, meta.get("finish_reason"), event, meta.get("prompt_tokens"))


class GenerateChoice(Choice):
    path = "/generate"
    seed_field = SEED_FIELD
    max_tokens_field = "max_new_tokens"

    def __init__(self, body: Json, sample: int, facts: ServerFacts) -> None:
        """``body``: the request for this choice's prompt alone. ``facts``: of the first worker."""
        params = params_of_sample(body["sampling_params"], sample, facts, SEED_FIELD)
        prompt = body["input_ids"] if body.get("text") is None else body["text"]
        stops = sampling.Stops(params, facts, trims_patterns=facts.info.get("frontend") != "rust")
        super().__init__(prompt, params, generate_request.traits(body, facts), stops)
        #: None if the request has one choice, whose events have no index
        self.index: int | None = None
        self.other_fields = {name: value for name, value in body.items() if name not in ("text", "input_ids", "rid")}
        self._is_cumulative = facts.repeats
        has_initial_state = not facts.is_before_1_0_2 and body.get("initial_reasoning_state") not in (None, "closed")
        #: whether a request that begins later must say if it begins in reasoning
        self._sends_reasoning_state = has_initial_state or stops.skips_reasoning
        if (body.get("require_reasoning") or self._sends_reasoning_state) and facts.info.get("reasoning_parser"):
            self.reasoning_tokens = 0
        #: the `_PROMPT_META` and ``prompt_token_ids`` of the newest event
        self._prompt_meta: Json = {"id": body["rid"]} if body.get("rid") else {}
        self._prompt_token_ids: list[int] | None = None
        #: the log-probs of all tokens, if the stream repeats them
        self._logprobs: dict[str, list[Any]] = {}
        self._weight_versions: list[Json] = []
        #: the sum over all segments; None once a worker has not reported its cached tokens
        self._recomputed_tokens: int | None = 0

    def restore(self, event: Json) -> None:
        """Record an event of the first attempt; of a cumulative stream, only the newest."""
        meta = event["meta_info"]
        lists = (name for name, value in (*event.items(), *meta.items()) if isinstance(value, list))
        if meta.get("finish_reason") is None and (unknown := next((n for n in lists if n not in _KNOWN_LISTS), "")):
            raise CannotResumeError(f"its events have the list {unknown}, which the router cannot continue")
        self._record(_Reader(self._is_cumulative)(event), event)
        if "kevlar" in meta:  # it had migrated before its first token
            self._recomputed_tokens = meta["kevlar"].get("recomputed_tokens")
        self.unconfirmed_tokens = max(0, len(self.tokens) - meta.get("completion_tokens", len(self.tokens)))
        if self.reasoning_tokens == self.confirmed_tokens:  # the event's counts leave out the unconfirmed tokens
            self.reasoning_tokens = len(self.tokens)

    def _record(self, output: Output, event: Json) -> None:
        meta = event["meta_info"]
        span = {"version": meta.get("weight_version"), "start": len(self.tokens)}
        self.add(output)
        self._weight_versions = joined(self._weight_versions, [{**span, "end": len(self.tokens)}])
        self._prompt_meta = {name: meta[name] for name in _PROMPT_META if name in meta}
        self._prompt_token_ids = event.get("prompt_token_ids")
        self.prompt_tokens = meta.get("prompt_tokens")
        if self.reasoning_tokens is not None:
            self.reasoning_tokens = meta.get("reasoning_tokens", 0)
        if self._is_cumulative:
            for name, entries in output.logprobs.items():
                self._logprobs.setdefault(name, []).extend(entries)

    def request(self, params: Json, prompt: str | list[int], offset: int) -> Json:
        prompt_field = "text" if isinstance(prompt, str) else "input_ids"
        body = {**self.other_fields, prompt_field: prompt, "sampling_params": params}
        if self.has_started:  # the client has what these fields ask for
            body.pop("logprob_start_len", None)
            body.pop("return_prompt_token_ids", None)
        if offset and self.reasoning_tokens is not None and not self.is_reasoning_at(offset):
            body.pop("require_reasoning", None)
        if offset and self._sends_reasoning_state:
            body["initial_reasoning_state"] = "open" if self.is_reasoning_at(offset) else "closed"
        return body

    def reader(self, facts: ServerFacts) -> Callable[[Json], Output | None]:
        read, is_first = _Reader(facts.repeats), True

        def count_and_read(event: Json) -> Output:
            nonlocal is_first
            if is_first and self._recomputed_tokens is not None:
                usage = prompt_usage.of_meta_info(event["meta_info"])
                recomputed = None if usage is None else usage.recomputed
                self._recomputed_tokens = None if recomputed is None else self._recomputed_tokens + recomputed
            is_first = False
            return read(event)

        return count_and_read

    def deliver(self, output: Output, offset: int) -> Json:
        event, meta = dict(output.event), dict(output.event["meta_info"])
        event["meta_info"] = meta
        if self.has_started:
            for name in _PROMPT_META - self._prompt_meta.keys():
                meta.pop(name, None)
        meta.update(self._prompt_meta)
        if self._prompt_token_ids is not None:
            event["prompt_token_ids"] = self._prompt_token_ids
        if self.index is not None:
            event["index"] = self.index
        count = len(self.tokens) + len(output.tokens)
        if self.reasoning_tokens is not None:
            meta["reasoning_tokens"] = min(count, min(self.reasoning_tokens, offset) + meta.get("reasoning_tokens", 0))
        earlier_versions = self._weight_versions
        self._record(output, event)

        is_cumulative = self._is_cumulative
        event["text"], event["output_ids"] = (self.text, self.tokens) if is_cumulative else (output.text, output.tokens)
        meta.update({name: [] for name in _OUTPUT_LOGPROBS if meta.get(name) is not None})
        meta.update(self._logprobs if is_cumulative else output.logprobs)
        meta["completion_tokens"] = count
        if "output_token_logprobs_length" in meta and count:
            meta["output_token_logprobs_length"] = count
        meta["finish_reason"] = output.finish and self._whole_finish_reason(output.finish, offset)
        if output.finish is None:
            for name in _FINAL_META:
                meta.pop(name, None)
        else:
            spans = [_shifted(span, offset, count) for span in meta.get("weight_versions") or ()]
            if meta.get("weight_version") is not None:
                meta["weight_versions"] = joined(earlier_versions, spans) if spans else self._weight_versions
        if self.redirects:
            response_marks.in_meta_info(meta, self._failover_counts())
        return event

    def abort(self, other: Json) -> Json:
        """The event that ends this choice where it is. ``other``: a worker's abort of any choice or segment."""
        of_other = _PROMPT_META | {"weight_versions"}
        meta = {name: value for name, value in other["meta_info"].items() if name not in of_other}
        meta["reasoning_tokens"] = 0
        if self._weight_versions:
            meta["weight_version"] = self._weight_versions[-1]["version"]
        if not self.has_started:
            meta |= {"id": uuid.uuid4().hex, "prompt_tokens": len(self.prompt_ids or ()), "cached_tokens": 0}
        event = {"text": "", "output_ids": [], "meta_info": meta}
        return self.deliver(Output("", [], {}, meta["finish_reason"], event), len(self.tokens))

    def _failover_counts(self) -> Json:
        counts = {"redirects": self.redirects}
        if self._recomputed_tokens is not None:
            counts["recomputed_tokens"] = self._recomputed_tokens
        return counts

    def _whole_finish_reason(self, finish: Json, offset: int) -> Json:
        """A segment's finish reason, with positions that count from the choice's first token."""
        if finish.get("type") != "length" or not offset:
            return finish
        whole = {**finish, "length": len(self.tokens)}
        if "ignored_stop" in finish and self.params.get("ignore_eos"):
            # The router does not know the model's EOS tokens, unless this segment has come upon one.
            stops = set(self.params.get("stop_token_ids") or ())
            if finish["ignored_stop"]:
                stops.add(self.tokens[offset + finish["ignored_stop"]["position"] - 1])
            positions = ({"position": at} for at, token in enumerate(self.tokens, 1) if token in stops)
            whole["ignored_stop"] = next(positions, None)
        return whole


def _shifted(span: Json, offset: int, count: int) -> Json:
    return {**span, "start": span["start"] + offset, "end": min(span["end"] + offset, count)}
