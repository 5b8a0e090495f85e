"""Selects the worker settings that affect how requests are parsed and responses are written.

The router adopts every setting in certain namespaces of SGLang's ``ServerArgs``, except those that concern only the
worker's own process. So a setting that a later SGLang adds there is adopted without being listed here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from operator import attrgetter
from typing import Any

from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.config.support_matrix import option
from sglang_kevlar.pod_protocol.carried_record import OFFER_FIELD

_NAMESPACES = ("serving", "model", "mm", "lora", "exec.features")
#: Settings in other namespaces that are adopted too.
_EXTRA_SETTINGS = frozenset(
    {
        "enable_deterministic_inference",
        "enable_priority_scheduling",
        "default_priority_value",
        "tokenizer_metrics_allowed_custom_labels",
        "tokenizer_metrics_custom_labels_header",
    }
)
#: Patterns of the settings in `_NAMESPACES` that are not adopted, grouped by reason.
_NOT_ADOPTED = {
    "how the worker listens and starts": """
        host port *api_key ssl_* enable_ssl_refresh *http2* *grpc* enable_http_worker_reuseport fastapi_root_path
        sidecar* *warmup* checkpoint_* file_storage_path *tokenizer_worker_num plaintext_listener_routes""",
    "no worker decides which code runs in the router, or where the router connects": "trust_remote_code tool_server",
    "how fast the worker tokenizes and preprocesses": """
        batch_notify_size *dynamic_batch_tokenizer* *tokenizer_batch_* mm_*_worker_num mm_preprocess_cache_size_mb
        mm_feature_transport mm_feature_shm_budget_mb mm_decode_slots mm_preprocessing_device""",
    "how the worker loads weights": """
        load_format model_loader_* *weight_load* modelopt_* modelexpress_* download_dir model_checksum decrypted_*
        delete_ckpt_* weight_cache_* engine_info_* *_cpu_backup enable_memory_saver""",
    "the worker's scheduler applies the setting by itself": """
        *dtype *quant* training_free_loop inkling2_loop_* disable_normalize_embedding stream_interval constrained_json_*
        strip_thinking_cache enable_streaming_session mm_attention_backend mm_enable_dp_encoder *mm*_cache* *mm_inputs*
        enable_fp32_lm_head enable_tf32_matmul *watermark* *swa_bounded_replay disable_outlines_disk_cache
        lora_backend lora_use_* lora_strict_* lora_drain_* *lora_eviction_policy *_loras max_loras_per_batch
        max_lora_chunk_size enable_lora_overlap_loading dsv41_lora_* kv_cache_dtype_skip_layers""",
}
_PATTERNS = [pattern for patterns in _NOT_ADOPTED.values() for pattern in patterns.split()]

#: Settings that affect only chat requests, and only chat requests with tools.
CHAT_SETTINGS = frozenset(
    {
        "chat_template",
        "hf_chat_template_name",
        "reasoning_parser",
        "default_chat_template_kwargs",
        "enable_strict_thinking",
        "trust_request_chat_template",
    }
)
TOOL_SETTINGS = frozenset({"tool_call_parser"})
#: Limits that an operator sets on the router must hold, whatever a worker would accept.
LIMITS = frozenset(
    {
        "context_length",
        "allowed_media_domains",
        "allowed_local_media_paths",
        "media_url_max_file_size_mb",
        "limit_mm_data_per_request",
    }
)
#: These may differ between workers of one model. `server_info.ServerFacts.difference` compares the model itself.
_MAY_DIFFER = frozenset({"model_path", "tokenizer_path", "revision", "weight_version", "lora_paths"})
#: SGLang makes sets of these, which each process reports as a list in another order.
_SETS = frozenset({"lora_target_modules"})
_GREEDY_WITH_DFLY = frozenset({"HYV4ForCausalLM", "HYV4VLForConditionalGeneration"})
#: The fields of ``/server_info`` that are not settings.
_NO_SETTINGS = frozenset(
    """
    status version frontend launch_command internal_states kv_events startup_time max_total_num_tokens max_req_len
    max_req_input_len prefill_answers_alone supports_inline_system supports_mistral_common_thinking
    """.split()  # noqa: SIM905 - as a literal it would take a line for each name
) | {OFFER_FIELD}


def taken(namespaces: Mapping[str, str]) -> list[str]:
    """The settings that the router adopts from its workers. ``namespaces``: the namespace of each setting."""
    return [
        name
        for name, namespace in namespaces.items()
        if name in _EXTRA_SETTINGS
        or (namespace in _NAMESPACES and not any(fnmatchcase(name, each) for each in _PATTERNS))
    ]


def needs_restart(names: Iterable[str], namespaces: Mapping[str, str]) -> list[str]:
    """The settings in ``names`` that are used at startup to load the model config, tokenizer or media processor."""
    loads = ("tokenizer_mode", "tokenizer_backend", "skip_tokenizer_init")
    return [name for name in names if name in loads or namespaces[name] in ("model", "mm")]


def scope_of(name: str) -> str:
    """The field of `Unparsed` for the requests that depend on this setting."""
    return "tools" if name in TOOL_SETTINGS else "chat" if name in CHAT_SETTINGS else "all"


def to_compare(info: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """A worker's values for the settings in ``names`` on which all workers should agree."""
    return {name: info[name] for name in names if name in info and name not in _MAY_DIFFER}


def value_of(settings: Mapping[str, Any], name: str) -> Any:
    """A setting's value, in a form that is equal in all processes that have the same setting."""
    value = settings[name]
    return sorted(value, key=str) if name in _SETS and isinstance(value, list) else value


def changed(used: Mapping[str, Any], info: Mapping[str, Any]) -> list[str]:
    """The settings in which a worker differs from the ``used`` values. Settings that its release lacks are skipped."""
    names = [name for name in used if name in info and value_of(info, name) != value_of(used, name)]
    # Without the flag the name is the model's path, which may differ between hosts.
    return [name for name in names if name != "served_model_name" or info[name] != info.get("model_path")]


def outdated(used: Mapping[str, Any], info: Mapping[str, Any]) -> Unparsed:
    """Which requests a router with the ``used`` settings would parse differently from this worker."""
    why: dict[str, str] = {}
    for name in changed(used, info):
        why.setdefault(scope_of(name), f"a worker's {option(name)} is {info[name]}, and the router's is {used[name]}")
    return Unparsed(**why)


def has_greedy_default(info: Mapping[str, Any], architectures: Sequence[str]) -> bool:
    """Whether the worker decodes greedily unless a request says otherwise, and refuses to sample.

    That follows from a setting that a router cannot adopt, because its frontend would then expect to run the drafts.
    """
    return info.get("speculative_algorithm") == "DFLY" and not _GREEDY_WITH_DFLY.isdisjoint(architectures)


def outdated_for_any(workers: Sequence[Unparsed]) -> Unparsed:
    """The requests that at least one of the ``workers`` parses differently from the router."""
    scopes = Unparsed.__struct_fields__
    return Unparsed(**{scope: next(filter(None, map(attrgetter(scope), workers)), "") for scope in scopes})


def unknown(info: Mapping[str, Any], known: Iterable[str]) -> list[str]:
    """The settings that a worker has set, and that are not among the ``known`` ones of the router's SGLang."""
    return sorted(name for name in info.keys() - _NO_SETTINGS - {*known} if info[name] and not name.startswith("_"))
