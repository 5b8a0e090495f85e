"""The settings and capabilities of an external worker, derived from its ``/server_info``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, TypeAlias, cast

from sglang_kevlar.core.group_lifecycle import WorkerType
from sglang_kevlar.core.group_limits import GroupLimits
from sglang_kevlar.pod_protocol import carried_record
from sglang_kevlar.router.workers.probe import ServerInfo, UnusableWorkerError, served_name

#: The ``/server_info`` fields that must match for workers to resume each other's responses. The model path is not among
#: them, because hosts may store a model in different directories: an equal served model name then identifies it.
_MUST_MATCH = (
    *("tokenizer_path", "revision", "dtype", "quantization", "kv_cache_dtype", "kv_cache_dtype_skip_layers"),
    "is_embedding",
)


#: The fields of the request body, by route. For a route that is missing here they are unknown.
Fields: TypeAlias = Mapping[str, frozenset[str]]


@dataclass(frozen=True)
class ServerFacts:
    version: str
    #: The size of the KV cache in tokens.
    capacity: int
    #: The values of `_MUST_MATCH`.
    same: Mapping[str, object]
    model_path: str = ""
    served_name: str = ""
    #: Whether sampling depends only on seed and position, so that a seeded response can be replayed.
    obeys_seeds: bool = False
    #: Whether penalties count each token one step late, and the prompt's last token as output.
    counts_late: bool = True
    #: Whether prefix caching is on.
    caches: bool = True
    #: Whether stream events are cumulative.
    repeats: bool = True
    #: Whether the grammar backend accepts the EBNF that `grammar` writes.
    reads_ebnf: bool = True
    #: The xgrammar arguments with which JSON schemas are compiled.
    json_flags: Mapping[str, Any] = field(default_factory=dict)
    #: The number of DP ranks that schedule their own requests.
    ranks: int = 1
    #: How many requests the worker runs at once; 0 if it does not say.
    places: int = 0
    #: The KV event publisher; empty if there is none.
    publisher: Mapping[str, Any] = field(default_factory=dict)
    worker_type: WorkerType = ""
    #: The port at which decode workers request this prefill worker's KV.
    bootstrap_port: int = 0
    #: Whether the worker runs SGLang-Kevlar.
    is_kevlar: bool = False
    fields: Fields = field(default_factory=dict)
    #: The complete ``/server_info``.
    info: ServerInfo = field(default_factory=dict, repr=False)

    @property
    def is_before_1_0(self) -> bool:
        return self.version.startswith("0.")

    @cached_property
    def is_before_1_0_2(self) -> bool:
        return [int(number) for number in re.findall(r"\d+", self.version)[:3]] < [1, 0, 2]

    @cached_property
    def writes_records(self) -> bool:
        """Whether its streams can carry a record (`pod_protocol.carried_record`). Not with PD disaggregation."""
        return self.info.get(carried_record.OFFER_FIELD) == carried_record.VERSION and not self.worker_type

    @cached_property
    def limits(self) -> GroupLimits:
        return GroupLimits.reported_in(self.info)

    @property
    def preferred_params(self) -> dict[str, Any]:
        """``--preferred-sampling-params``: the values of the parameters that a route leaves unset."""
        preferred = self.info.get("preferred_sampling_params")
        return preferred if isinstance(preferred, dict) else {}

    @property
    def environment(self) -> Mapping[str, str] | None:
        """SGLang's variables that are set. None unless the worker reports them (``SGLANG_EXPOSE_OWN_ENV_VARS``)."""
        with suppress(LookupError, TypeError, ValueError):
            return dict(self.info["internal_states"][0]["env_vars"])
        return None

    @property
    def dp_rank_field(self) -> str:
        """The request field that selects a DP rank."""
        known = self.fields.get("/generate", ())
        return "data_parallel_rank" if known and "routed_dp_rank" not in known else "routed_dp_rank"

    def difference(self, other: ServerFacts) -> str:
        """A clause that says why this worker cannot resume the responses of ``other``; empty if it can."""
        if self.model_path != other.model_path and self.served_name != other.served_name:
            return f"neither --model-path ({self.model_path}, {other.model_path}) nor --served-model-name is the same"
        differing = [name for name in _MUST_MATCH if self.same.get(name) != other.same.get(name)]
        # SGLang 0.5.10 reports the model path of its last weight update, so its tokenizer is no longer "the model's".
        if (tokenizer := self.info.get("tokenizer_path")) and tokenizer == other.info.get("tokenizer_path"):
            differing = [name for name in differing if name != "tokenizer_path"]
        return ", ".join(f"{name} is {self.same.get(name)} and not {other.same.get(name)}" for name in differing)


def facts_of(info: ServerInfo, schema: object = None) -> ServerFacts:
    """``schema``: the worker's ``/openapi.json``, if it has one. Raises UnusableWorkerError."""
    if info.get("skip_tokenizer_init"):
        raise UnusableWorkerError("was started with --skip-tokenizer-init, so it returns no text")
    mode = info.get("disaggregation_mode") or "null"
    if mode not in ("null", "prefill", "decode"):
        raise UnusableWorkerError(f"was started with --disaggregation-mode {mode}, which the router does not support")
    capacity = info.get("max_total_num_tokens")
    ranks = _ranks(info)
    # From 1.0 on, SGLang obeys seeds by default, and counts tokens for penalties when it samples them.
    is_1_0 = re.match(r"[1-9]", str(info.get("version"))) is not None
    flags: dict[str, Any] = {"any_whitespace": not info.get("constrained_json_disable_any_whitespace")}
    return ServerFacts(
        version=str(info.get("version", "unknown")),
        capacity=(capacity if isinstance(capacity, int) else 0) * ranks,
        same={name: "the model's" if info.get(name) == info["model_path"] else info.get(name) for name in _MUST_MATCH},
        model_path=info["model_path"],
        served_name=served_name(info),
        obeys_seeds=bool(
            info.get("enable_deterministic_inference") or (is_1_0 and not info.get("speculative_algorithm"))
        ),
        counts_late=not (is_1_0 or info.get("disable_overlap_schedule")),
        caches=not info.get("disable_radix_cache"),
        repeats=not info.get("incremental_streaming_output"),
        reads_ebnf=info.get("grammar_backend") in (None, "xgrammar"),
        json_flags=flags,
        ranks=ranks,
        places=_places(info, ranks),
        publisher=events if isinstance(events := info.get("kv_events"), dict) else {},
        worker_type=cast(WorkerType, "" if mode == "null" else mode),
        bootstrap_port=info.get("disaggregation_bootstrap_port") or 0,
        # Servers of 0.5.0 and earlier have the field only if they write records.
        is_kevlar=carried_record.OFFER_FIELD in info or _has_route(schema, "/kevlar/status"),
        fields=fields_of(schema),
        info=info,
    )


def _has_route(schema: object, path: str) -> bool:
    paths = schema.get("paths") if isinstance(schema, dict) else None
    return isinstance(paths, dict) and path in paths


def _ranks(info: Mapping[str, Any]) -> int:
    sizes = (info.get("dp_size"), info.get("attn_dp_size"))
    # SGLang 0.5 gives the ranks of DP attention as ``dp_size``, and 1.0 lets only one of the two exceed 1.
    return max([1, *(size for size in sizes if isinstance(size, int))])


def _places(info: Mapping[str, Any], ranks: int) -> int:
    """SGLang derives the limit if --max-running-requests is not given, and may lower a given one."""
    with suppress(LookupError, TypeError, ValueError):
        return int(info["internal_states"][0]["effective_max_running_requests_per_dp"]) * ranks
    given = info.get("max_running_requests")
    return given if isinstance(given, int) and ranks == 1 else 0


def fields_of(schema: Any) -> Fields:
    """The request fields in ``schema``, a worker's ``/openapi.json``. Empty if ``schema`` is something else.

    FastAPI silently drops fields that an endpoint does not know, so they must be checked before sending.
    """
    found = {}
    try:
        for path, methods in schema["paths"].items():
            body = methods.get("post", {}).get("requestBody", {}).get("content", {}).get("application/json", {})
            kinds = [body.get("schema", {}), *body.get("schema", {}).get("anyOf", ())]
            names = [kind["$ref"].rpartition("/")[2] for kind in kinds if "$ref" in kind]
            fields = {name for each in names for name in schema["components"]["schemas"][each].get("properties", ())}
            if fields:  # an endpoint that parses the body itself declares no fields
                found[path] = frozenset(fields)
    except (AttributeError, KeyError, TypeError):
        return {}
    return found


def first_difference(mine: ServerFacts, others: Sequence[tuple[str, ServerFacts]]) -> str:
    """Why a worker is incompatible with ``others``, which are named by URL; empty if it is compatible."""
    for url, other in others:
        if difference := mine.difference(other):
            return f"{difference} as at {url}"
    return ""
