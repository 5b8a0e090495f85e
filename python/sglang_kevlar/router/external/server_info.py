"""What a plain SGLang server says of itself."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias, cast

from sglang_kevlar.core.group_lifecycle import Half
from sglang_kevlar.router.external.probe import ServerInfo, UnusableWorkerError

#: What servers must have in common to go on with each other's answers, as /server_info names it. Hosts may have a model
#: in different folders. Then the operator says that it is the same one: by its name for clients.
_SAME = ("tokenizer_path", "revision", "dtype", "quantization", "kv_cache_dtype", "is_embedding")


#: The fields of a request's body, by path. Of a path that is missing nobody knows them.
Fields: TypeAlias = Mapping[str, frozenset[str]]


@dataclass(frozen=True)
class ServerFacts:
    version: str
    #: how many tokens of KV it can hold
    capacity: int
    #: the values of `_SAME`
    same: Mapping[str, object]
    model_path: str = ""
    served_name: str = ""
    #: whether it draws by seed and position, so that a seeded answer can be repeated
    obeys_seeds: bool = False
    #: whether its penalties count a token one step late, and the last token of the prompt as one of the answer
    counts_late: bool = True
    #: whether it keeps the KV of a request for the next one that begins in the same way
    caches: bool = True
    #: whether each event of a stream has the whole answer so far
    repeats: bool = True
    #: whether it reads the EBNF of `grammar`
    reads_ebnf: bool = True
    #: how it reads JSON schemas, as arguments of xgrammar
    json_flags: Mapping[str, Any] = field(default_factory=dict)
    #: how many data-parallel ranks have requests of their own
    ranks: int = 1
    #: where it publishes what its KV cache holds, if it does
    publisher: Mapping[str, Any] = field(default_factory=dict)
    half: Half = ""
    #: where servers that make answers ask for the KV of this one
    bootstrap_port: int = 0
    fields: Fields = field(default_factory=dict)
    #: all that it says of itself
    info: ServerInfo = field(default_factory=dict, repr=False)

    @property
    def names_rank(self) -> str:
        """The field by which a request names its rank."""
        known = self.fields.get("/generate", ())
        return "data_parallel_rank" if known and "routed_dp_rank" not in known else "routed_dp_rank"

    def difference(self, other: ServerFacts) -> str:
        """Why it cannot go on with answers of the other one, as half a sentence; empty if it can."""
        if self.model_path != other.model_path and self.served_name != other.served_name:
            return f"neither --model-path ({self.model_path}, {other.model_path}) nor --served-model-name is the same"
        differing = [name for name in _SAME if self.same.get(name) != other.same.get(name)]
        return ", ".join(f"{name} is {self.same.get(name)} and not {other.same.get(name)}" for name in differing)


def facts_of(info: ServerInfo, schema: object = None) -> ServerFacts:
    """``schema``: the answer of /openapi.json, if there is one. Raises UnusableWorkerError."""
    if info.get("skip_tokenizer_init"):
        raise UnusableWorkerError("was started with --skip-tokenizer-init, and answers without text")
    mode = info.get("disaggregation_mode") or "null"
    if mode not in ("null", "prefill", "decode"):
        raise UnusableWorkerError(f"was started with --disaggregation-mode {mode}, which is not known here")
    capacity = info.get("max_total_num_tokens")
    ranks = _ranks(info)
    # From 1.0 on, SGLang obeys seeds by default, and counts tokens for penalties when it samples them.
    is_1_0 = re.match(r"[1-9]", str(info.get("version"))) is not None
    flags: dict[str, Any] = {"any_whitespace": not info.get("constrained_json_disable_any_whitespace")}
    return ServerFacts(
        version=str(info.get("version", "unknown")),
        capacity=(capacity if isinstance(capacity, int) else 0) * ranks,
        same={name: "the model's" if info.get(name) == info["model_path"] else info.get(name) for name in _SAME},
        model_path=info["model_path"],
        served_name=str(info.get("served_model_name") or info["model_path"]),
        obeys_seeds=bool(
            info.get("enable_deterministic_inference") or (is_1_0 and not info.get("speculative_algorithm"))
        ),
        counts_late=not (is_1_0 or info.get("disable_overlap_schedule")),
        caches=not info.get("disable_radix_cache"),
        repeats=not info.get("incremental_streaming_output"),
        reads_ebnf=info.get("grammar_backend") in (None, "xgrammar"),
        json_flags=flags,
        ranks=ranks,
        publisher=events if isinstance(events := info.get("kv_events"), dict) else {},
        half=cast(Half, "" if mode == "null" else mode),
        bootstrap_port=info.get("disaggregation_bootstrap_port") or 0,
        fields=fields_of(schema),
        info=info,
    )


def _ranks(info: Mapping[str, Any]) -> int:
    count = info.get("dp_size")
    return count if isinstance(count, int) and count > 1 else 1


def fields_of(schema: Any) -> Fields:
    """``schema``: an answer of /openapi.json. Empty if it is something else.

    FastAPI drops fields that an endpoint does not know, without a word. So one has to look for them beforehand.
    """
    found = {}
    try:
        for path, methods in schema["paths"].items():
            body = methods.get("post", {}).get("requestBody", {}).get("content", {}).get("application/json", {})
            kinds = [body.get("schema", {}), *body.get("schema", {}).get("anyOf", ())]
            names = [kind["$ref"].rpartition("/")[2] for kind in kinds if "$ref" in kind]
            fields = {name for each in names for name in schema["components"]["schemas"][each].get("properties", ())}
            if fields:  # an endpoint that reads the body itself says nothing
                found[path] = frozenset(fields)
    except (AttributeError, KeyError, TypeError):
        return {}
    return found


def first_difference(mine: ServerFacts, others: Sequence[tuple[str, ServerFacts]]) -> str:
    """Why a server cannot serve beside ``others``, which are named by their URLs; empty if it can."""
    for url, other in others:
        if difference := mine.difference(other):
            return f"{difference} as at {url}"
    return ""
