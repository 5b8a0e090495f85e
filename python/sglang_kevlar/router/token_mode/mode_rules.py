"""Decides which requests a router with SGLang relays, from what it knows about its workers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.core import request_fields
from sglang_kevlar.core.request_fields import Effect
from sglang_kevlar.observability.metrics import RelayReason
from sglang_kevlar.router.relay import pd_requests
from sglang_kevlar.router.relay.http_request import HttpRequest
from sglang_kevlar.router.relay.resume import routes
from sglang_kevlar.router.relay.resume.stream import ResumeSettings
from sglang_kevlar.router.shared import media
from sglang_kevlar.router.shared.carry_over import inexact_fields
from sglang_kevlar.router.workers.server_info import Fields, ServerFacts
from sglang_kevlar.upstream.adapter import http_api

CHAT_ENDPOINTS = (
    "openai_v1_chat_completions",
    "v1_responses_request",
    "anthropic_v1_messages",
    "anthropic_v1_count_tokens",
    "ollama_chat",
    "v1_decisions_request",
    "systemone_decisions",
    "openai_v1_tokenize",
    http_api.SAGEMAKER_ENDPOINT,
)
#: The frontend knows these fields, but cannot include them in the requests that it builds for a worker.
_NOT_SENT = (
    *("return_sampling_mask", "return_sampling_logprobs", "return_activation_monitors"),
    *("positional_embed_overrides", "embed_overrides"),
)
_GRAMMAR_FIELDS = (*request_fields.GRAMMARS, "response_format", "tools")


@dataclass
class ModeRules:
    #: the request types that the router cannot parse
    unread: Unparsed
    #: whether the operator has given the router limits of its own, which only token mode can enforce
    has_own_limits: bool = False
    #: whether it has any setting of its own that a worker would not apply to a relayed request
    has_own_settings: bool = False
    #: --router-mode token: relay only what the router cannot parse
    is_token_forced: bool = False
    #: the request types that the router parses with different settings than some worker
    outdated: Unparsed = field(default_factory=Unparsed)
    #: the request fields that only the workers know, by path
    new_fields: Fields = field(default_factory=dict)
    #: whether some worker runs another SGLang release than the router, or the Rust server
    is_other_release: bool = False

    @property
    def prefers_relay(self) -> bool:
        """Whether requests are relayed although the router could parse them, see `is_better_relayed`."""
        return self.is_other_release and not (self.is_token_forced or self.has_own_limits)

    @property
    def may_relay_for_record(self) -> bool:
        """Whether a request that `needs_record` gets the same response from a worker as from the router."""
        return not (self.is_token_forced or self.has_own_limits or self.has_own_settings)

    def route_reason(self, endpoint: str) -> RelayReason | None:
        """Why every request to this endpoint is relayed; None if that depends on the request."""
        if self.unread.all:
            return "files"
        if self.unread.chat and endpoint in CHAT_ENDPOINTS:
            return "chat"
        if self.outdated.all or (self.outdated.chat and endpoint in CHAT_ENDPOINTS):
            return "settings"
        return None

    def relay_fields(self, endpoint: str, path: str) -> Mapping[str, RelayReason]:
        """The body fields that the router cannot parse, each with its reason. See `field_reason`."""
        fields: dict[str, RelayReason] = dict.fromkeys(self.new_fields.get(path, ()), "field")
        if path in ("/generate", "/encode"):
            fields |= dict.fromkeys(_NOT_SENT, "field")
        if (self.unread.tools or self.outdated.tools) and endpoint in CHAT_ENDPOINTS:
            fields["tools"] = "tools" if self.unread.tools else "settings"
        return fields


def may_have_field(body: bytes, names: Iterable[str]) -> bool:
    """A cheap test that spares most requests the parsing for `field_reason` or `needs_record`."""
    return any(f'"{name}"'.encode() in body for name in names)


def field_reason(request: Mapping[str, Any], relay_fields: Mapping[str, RelayReason]) -> RelayReason | None:
    """Why the router cannot parse this request; None if it can."""
    used = {name for name in relay_fields if request.get(name) not in (None, [])}
    used -= {name for name in _NOT_SENT if not request.get(name)}
    return next((why for name, why in relay_fields.items() if name in used), None)


def is_better_relayed(request: HttpRequest, facts: ServerFacts, settings: ResumeSettings) -> bool:
    """Whether a request to a worker of another release is relayed, which gives its client that release's API.

    The request stays in token mode if relay mode might not serve or resume it, or if it needs the router's own state.
    """
    if _needs_router_state(request):
        return False
    if facts.worker_type and pd_requests.why_refused(request.fields) is not None:
        return False
    return not request.is_streamed or routes.is_reliable(request.path, request.fields, facts, settings)


def needs_record(request: HttpRequest, facts: ServerFacts | None, model_defaults: Mapping[str, Any]) -> bool:
    """Whether a request to workers that write records is relayed, because only a record resumes it exactly.

    Others stay in token mode, which is exact also where a worker writes no record, as after an update of its weights.
    ``facts``: of a serving worker. ``model_defaults``: the sampling parameters of the model's generation config.
    """
    is_stored = request.path == "/v1/responses" and request.fields.get("store") is not False  # it must outlive a worker
    may_be_relayed = request.is_streamed and not (is_stored or _needs_router_state(request))
    if not (may_be_relayed and routes.is_resumable(request.path)):
        return False
    if media.has_linked_media(request.fields):
        return True
    if facts is None:
        return False
    defaults = {**model_defaults, **facts.preferred_params}
    return any(_is_inexact_in_token_mode(defaults | fields, facts) for fields in _fields_by_prompt(request.fields))


def _fields_by_prompt(request: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """The fields that a request gives, together with each set of sampling parameters in it."""
    nested = request.get("sampling_params") or request.get("options")
    for params in nested if isinstance(nested, list) else [nested]:
        fields = {**request, **params} if isinstance(params, dict) else request
        yield {name: value for name, value in fields.items() if value is not None}


def _is_inexact_in_token_mode(fields: Mapping[str, Any], facts: ServerFacts) -> bool:
    loses_data = request_fields.first_used(fields.get, Effect.LOST_DATA, in_token_mode=True)
    loses_grammar = not facts.reads_ebnf and any(map(fields.get, _GRAMMAR_FIELDS))
    return bool(loses_data or loses_grammar or inexact_fields(fields, facts, in_token_mode=True))


def _needs_router_state(request: HttpRequest) -> bool:
    """Whether it needs a resumable stream, a stored response, or the workers' weight versions."""
    needs_stored = request.fields.get("previous_response_id") or request.path.startswith("/v1/responses/")
    has_constraint = request.fields.get("weight_version") is not None
    return bool(needs_stored) or has_constraint or any(name == b"idempotency-key" for name, _ in request.headers)
