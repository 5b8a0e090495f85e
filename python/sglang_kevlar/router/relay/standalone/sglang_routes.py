"""SGLang's HTTP routes, for a router that cannot ask SGLang's application. A test compares the two."""

from __future__ import annotations

from starlette.types import Scope

from sglang_kevlar.router.relay.route_table import ADAPTER_ENDPOINTS, LATER_ADMIN_PREFIXES, Endpoint

#: The endpoint's name matters only where `relay.route_table` or `http_common.error_formats` lists it.
_NAMED = {
    "/generate": "generate_request",
    "/vertex_generate": "vertex_generate",
    "/v1/responses": "v1_responses_request",
    "/v1/messages": "anthropic_v1_messages",
    "/v1/messages/count_tokens": "anthropic_v1_count_tokens",
    "/api/chat": "ollama_chat",
    "/api/generate": "ollama_generate",
    "/api/show": "ollama_show",
    "/api/tags": "ollama_tags",
    "/server_info": "server_info",
    "/get_server_info": "get_server_info",
    "/model_info": "model_info",
    "/get_model_info": "get_model_info",
    "/v1/models": "available_models",
    "/v1/loads": "get_loads",
    "/health_generate": "health_of_worker",
}
_OTHER_INFERENCE = """
    / /classify /detokenize /encode /invocations /parse_function_call /ping /separate_reasoning /tokenize
    /v1/audio/transcriptions /v1/chat/completions /v1/classify /v1/completions /v1/decisions /v1/detokenize
    /v1/embeddings /v1/rerank /v1/score /v1/systemone /v1/tokenize /v2/embed
"""
#: They change or inspect one worker. A session also exists on one worker only.
_SINGLE_WORKER = """
    /add_external_corpus /begin_weight_update /close_session /configure_logging /continue_generation
    /destroy_weights_update_group /dump_expert_distribution_record /end_weight_update /freeze_gc
    /get_remote_instance_transfer_engine_info /get_weights_by_name /get_weights_checksum /hicache/storage-backend
    /hicache/storage-backend/clear /init_weights_send_group_for_remote_instance /init_weights_update_group
    /internal/peer /is_scaling_elastic_ep /list_external_corpora /load_lora_adapter_from_tensors
    /open_session /pause_generation /pd_role_switch /release_memory_occupation /remote_instance_transfer_engine_info
    /remove_external_corpus /resume_memory_occupation /scale_elastic_ep /send_weights_to_remote_instance
    /set_internal_state /set_trace_level /slow_down /start_expert_distribution_record /start_profile
    /stop_expert_distribution_record /stop_profile /update_weight_version /update_weights_from_disk
    /update_weights_from_distributed /update_weights_from_ipc /update_weights_from_tensor
    /update_weights_from_tensor_checker /v1/merge_lora_weights /v1/set_lora /v1/unmerge_lora_weights /weights_checker
"""
_ADMIN = Endpoint("", is_admin=True)

BY_PATH = {
    **dict.fromkeys(_OTHER_INFERENCE.split(), Endpoint("")),
    **dict.fromkeys(_SINGLE_WORKER.split(), _ADMIN),
    **{path: Endpoint(name) for path, name in _NAMED.items()},
    "/flush_cache": Endpoint("flush_cache", is_admin=True),
    "/abort_request": Endpoint("abort_request", is_admin=True),
    **{f"/{name}": Endpoint(name, is_admin=True) for name in ADAPTER_ENDPOINTS},
}
#: routes with a parameter in their path
_BY_PREFIX = {
    "/v1/models/": Endpoint("retrieve_model"),
    "/v1/responses/": Endpoint("v1_cancel_responses"),
    "/dumper/": _ADMIN,
}
#: as Starlette spells them
ADMIN_PATHS = frozenset(
    [path for path, endpoint in BY_PATH.items() if endpoint.is_admin]
    + [prefix + "{rest:path}" for prefix in ("/dumper/", *LATER_ADMIN_PREFIXES)]
)


def find_endpoint(scope: Scope) -> Endpoint | None:
    return endpoint_of(scope["path"].removeprefix(scope.get("root_path", "")))


def endpoint_of(path: str) -> Endpoint | None:
    """A worker redirects a path with a trailing slash, so that one has the same endpoint."""
    found = BY_PATH.get(path) or BY_PATH.get(path.rstrip("/"))
    return found or next((endpoint for prefix, endpoint in _BY_PREFIX.items() if path.startswith(prefix)), None)


def is_admin_path(path: str) -> bool:
    return (endpoint := endpoint_of(path)) is not None and endpoint.is_admin
