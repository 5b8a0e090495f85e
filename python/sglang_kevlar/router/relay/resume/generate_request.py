"""Reads a request to ``/generate``. Only `split` assumes that a worker has accepted the request."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from sglang_kevlar.core import request_fields
from sglang_kevlar.router.relay.resume import sampling, token_stream
from sglang_kevlar.router.relay.resume.choice import Json, Traits
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ResumeSettings
from sglang_kevlar.router.workers.server_info import ServerFacts

SEED_FIELD = "sampling_seed"
_DEFAULT_MAX_NEW_TOKENS = 128


def _all_params(request: Mapping[str, Any], facts: ServerFacts) -> list[Json]:
    """The request's sets of sampling parameters, with the worker's --preferred-sampling-params."""
    given = request.get("sampling_params")
    sets = [one if isinstance(one, dict) else {} for one in (given if isinstance(given, list) and given else [given])]
    return [facts.preferred_params | one for one in sets]


def _batch_size(request: Mapping[str, Any]) -> int | None:
    """None if the request has a single prompt."""
    if (text := request.get("text")) is not None:
        return len(text) if isinstance(text, list) else None
    ids = request.get("input_ids")
    return len(ids) if isinstance(ids, list) and ids and isinstance(ids[0], list) else None


def is_indexed(request: Mapping[str, Any], facts: ServerFacts) -> bool:
    """Whether each event has the index of its choice."""
    return _batch_size(request) is not None or _all_params(request, facts)[0].get("n") not in (None, 1)


def traits(request: Mapping[str, Any], facts: ServerFacts) -> Traits:
    """Of a batch, the traits that any of its prompts has."""
    unlisted = request_fields.first_unlisted(request, facts.fields.get("/generate", ()))
    found = [
        token_stream.traits_of({**request, **params}, facts, unlisted or request_fields.first_unlisted(params))
        for params in _all_params(request, facts)
    ]
    return Traits(
        any(each.has_grammar for each in found),
        max(each.inexact_parameter for each in found),
        max(each.lost_parameter for each in found),
        max(each.unlisted_parameter for each in found),
    )


def is_any_repeatable(request: Mapping[str, Any], facts: ServerFacts) -> bool:
    return any(sampling.is_repeatable(params, facts, SEED_FIELD) for params in _all_params(request, facts))


def with_seeds(request: Json, facts: ServerFacts, settings: ResumeSettings) -> Json | None:
    """The request with a seed for each prompt that needs one for a replay; None if no prompt does."""
    given = request.get("sampling_params")
    sets = given if isinstance(given, list) else [{} if given is None else given]
    if not sets or not all(isinstance(one, dict) for one in sets):
        return None
    replays_marker = settings.exact_only and bool(request.get("require_reasoning"))
    wanted = [
        sampling.accepts_seed(params, facts, SEED_FIELD)
        and (
            replays_marker or token_stream.needs_replay(traits({**request, "sampling_params": params}, facts), settings)
        )
        for params in _all_params(request, facts)
    ]
    if not any(wanted):
        return None
    if not isinstance(given, list) and (size := _batch_size(request)):
        # With one seed for the batch, equal prompts would get equal responses.
        given = sets = sets * size
        wanted *= size
    sets = [{**one, SEED_FIELD: sampling.new_seed()} if wants else one for one, wants in zip(sets, wanted, strict=True)]
    return {**request, "sampling_params": sets if isinstance(given, list) else sets[0]}


def split(request: Json, facts: ServerFacts) -> Iterator[tuple[Json, int]]:
    """For each choice in the order of their indexes: a request with its prompt alone, and the number of its sample."""
    size, all_params = _batch_size(request), _all_params(request, facts)
    samples = int(all_params[0].get("n") or 1)
    shared = {name: value for name, value in request.items() if name not in request_fields.PER_ATTEMPT}
    for at in range(size or 1):
        body = dict(shared) if size is None else _of_prompt(shared, at)
        params = all_params[at % len(all_params)]
        default = None if params.get("use_remaining_context") else _DEFAULT_MAX_NEW_TOKENS
        body["sampling_params"] = {"max_new_tokens": default, **params}
        if (budget := body.pop("max_thinking_tokens", None)) is not None:  # as SGLang does
            custom_params = {**(params.get("custom_params") or {}), request_fields.THINKING_BUDGET: int(budget)}
            body["sampling_params"]["custom_params"] = custom_params
        if size is not None and samples == 1 and (rid := request.get("rid")):
            body["rid"] = rid[at] if isinstance(rid, list) else f"{rid}_{at}"
        yield from ((body, sample) for sample in range(samples))


def _of_prompt(batch: Json, at: int) -> Json:
    body = {}
    for name, value in batch.items():
        if not isinstance(value, list) or (name == "token_ids_logprob" and value and isinstance(value[0], int)):
            body[name] = value
        elif name not in request_fields.FIELDS or name.startswith("encoder_"):
            raise CannotResumeError(f"the router cannot tell which part of {name} belongs to which prompt")
        elif value and name != "modalities":  # the worker derives the modalities of a batch
            body[name] = value[at]
    return body
