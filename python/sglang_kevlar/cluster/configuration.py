"""Computes what a launch must have in common with others that serve the same requests. This imports SGLang.

That includes the model, which a digest of its directory identifies without reading every byte. Small files are hashed
completely. Of weight files, the digest covers the name, the size, the header (names, types, shapes and offsets of the
tensors) and samples of the data. Fine-tuning changes nearly every sample.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec
from sglang.srt.arg_groups.model_override_base import model_config_of
from sglang.srt.arg_groups.overrides import resolving_view
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.cluster.protocol import clip
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.version import __version__

#: Flags in which the nodes of one group may differ: host-local paths, devices, ports and logging. All others must be
#: equal, because the ranks of a group make their decisions in lockstep.
_OF_A_NODE = """
    model_path tokenizer_path download_dir weight_loader_disable_mmap weight_loader_prefetch_checkpoints
    weight_loader_prefetch_num_threads weight_loader_drop_cache_after_load weight_cache_socket
    base_gpu_id gpu_id_step numa_node nccl_port
    dist_init_addr node_rank gated_launch_port host port fastapi_root_path ssl_keyfile ssl_certfile ssl_ca_certs
    ssl_keyfile_password api_key admin_api_key file_storage_path log_level log_level_http log_requests
    log_requests_level log_requests_format log_requests_target crash_dump_folder show_time_cost decode_log_interval
    export_metrics_to_file_dir
""".split()  # noqa: SIM905 - a list of that would be a page long
#: Further flags in which the groups of one server may differ: capacity, metrics, and settings of the frontend. All
#: other flags must be equal.
_MAY_DIFFER = """
    revision custom_weight_loader weight_cache_timeout model_loader_extra_config chat_template hf_chat_template_name
    completion_template trust_request_chat_template mem_fraction_static max_running_requests max_queued_requests
    max_total_tokens chunked_prefill_size max_prefill_tokens prefill_max_requests schedule_conservativeness
    cpu_offload_gb hicache_host_memory_fraction cuda_graph_config cuda_graph_max_bs_decode cuda_graph_max_bs_prefill
    cuda_graph_bs_decode cuda_graph_bs_prefill device dist_timeout nnodes enable_p2p_check watchdog_timeout
    soft_watchdog_timeout sleep_on_idle gc_threshold gc_warning_threshold_secs skip_server_warmup warmups enable_http2
    http2_max_concurrent_streams http2_initial_connection_window_size enable_ssl_refresh served_model_name
    tokenizer_worker_num detokenizer_worker_num uvicorn_access_log_exclude_prefixes enable_request_time_stats_logging
    enable_metrics enable_mfu_metrics enable_metrics_for_all_schedulers load_snapshot_publish_interval
    tokenizer_metrics_custom_labels_header tokenizer_metrics_allowed_custom_labels extra_metric_labels
    bucket_time_to_first_token bucket_inter_token_latency bucket_e2e_request_latency prompt_tokens_buckets
    generation_tokens_buckets smg_http_sidecar_port load_publish_endpoint enable_forward_pass_metrics
    forward_pass_metrics_worker_id forward_pass_metrics_ipc_name enable_trace trace_modules otlp_traces_endpoint
    otlp_service_name export_metrics_to_file stat_loggers max_running_requests_cap _max_running_requests_explicitly_set
    gc_freeze_on_idle_secs log_schedule_decisions
""".split()  # noqa: SIM905 - a list of that would be a page long
#: Flags with their own field in `Configuration`. Its value comes from the model as well as from the flag.
_OWN_FIELD = frozenset(
    ["tp_size", "pp_size", "dtype", "quantization", "kv_cache_dtype", "page_size", "context_length", "lora_paths"]
)

#: flags of SGLang-Kevlar that all ranks of a group must have in common
_KEVLAR_OF_A_GROUP = (
    "standby_groups",
    "shadow_memory",
    "shadow_min_context",
    "shadow_transport",
    "shadow_audit",
    "hang_timeout",
    "hang_per_ktoken",
    "start_timeout",
    "control_timeout",
    "allow_chaos",
    "disable_features",
)

_NOT_COMPARED = frozenset((*_OF_A_NODE, *_MAY_DIFFER, *_OWN_FIELD))


def of_node(server_args: ServerArgs, common: Configuration, kevlar: KevlarArgs) -> Configuration:
    """What the nodes of one group must have in common. ``common``: what the group must share with other groups."""
    view = resolving_view(server_args)
    shown = {field: clip(str(getattr(kevlar, field))) for field in _KEVLAR_OF_A_GROUP}
    flags = _flags(lambda name: getattr(view, name), but=frozenset((*_OF_A_NODE, *_OWN_FIELD)))
    return msgspec.structs.replace(common, other={**common.other, **flags, **shown})


def of(server_args: ServerArgs) -> Configuration:
    """The configuration of a launch with resolved arguments. Raises OSError if the model's files cannot be read."""
    view = resolving_view(server_args)
    model = model_config_of(server_args)
    other = _flags(lambda name: getattr(view, name), _NOT_COMPARED)
    if view.tokenizer_path not in (None, server_args.model_path):
        other["tokenizer"] = _digest(view.tokenizer_path, server_args.revision, model)
    adapters = {ref.lora_name: ref.lora_id for ref in view.lora_paths or ()}
    return Configuration(
        version=__version__,
        upstream=version("sglang"),
        model=clip(", ".join(model.hf_config.architectures or ("unknown",))),
        model_digest=_digest(server_args.model_path, server_args.revision, model),
        tp=view.tp_size,
        pp=view.pp_size,
        dtype=str(model.dtype).removeprefix("torch."),
        quantization=view.quantization,
        kv_cache_dtype=view.kv_cache_dtype,
        page_size=view.page_size or 1,
        context_length=model.context_len,
        other=other | ({"lora_paths": clip(repr(adapters))} if adapters else {}),
    )


def _digest(path: str, revision: str | None, model: Any) -> str:
    if os.path.isdir(path):
        return digest_of_directory(path)
    # A model on a hub. Its files may not be here yet, but its revision identifies them.
    described = json.dumps([path, revision, model.hf_config.to_dict()], sort_keys=True, default=str)
    return hashlib.blake2b(described.encode(), digest_size=16).hexdigest()


def _flags(value_of: Callable[[str], Any], but: frozenset[str]) -> dict[str, str]:
    """The flags that are set. Both sides run the same SGLang release, so they have the same defaults."""
    found = {}
    for field in ServerArgs.__struct_fields__:
        if field.startswith("_") or field in but:
            continue
        value = value_of(field)
        if value not in (None, False, "", (), []):
            found[field] = clip(repr(value))
    return found


# --- models

#: files with these suffixes are hashed completely
_WHOLE = (".json", ".txt", ".model", ".jinja", ".py", ".tiktoken", ".yaml")
_WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".gguf")
#: These files do not affect the output, and are often edited.
_IGNORED = ("README.md", ".gitattributes")
#: Larger files are only sampled.
_WHOLE_BYTES = 64 << 20
_HEADER_BYTES = 1 << 20
_SAMPLES, _SAMPLE_BYTES = 64, 4096


def digest_of_directory(path: str) -> str:
    """Raises OSError."""
    digest = hashlib.blake2b(digest_size=16)
    for file in sorted(Path(path).iterdir()):
        if file.name in _IGNORED or not file.is_file() or file.suffix not in (*_WHOLE, *_WEIGHTS):
            continue
        size = file.stat().st_size
        digest.update(f"{file.name}\0{size}\0".encode())
        with open(file, "rb") as opened:
            if file.suffix in _WHOLE and size <= _WHOLE_BYTES:
                digest.update(opened.read())
            else:
                _sample(opened.fileno(), size, digest)
    return digest.hexdigest()


def _sample(descriptor: int, size: int, digest: hashlib.blake2b) -> None:
    # The header of a safetensors file grows with the number of tensors. No header that we know is longer than this.
    digest.update(os.pread(descriptor, min(size, _HEADER_BYTES), 0))
    for sample in range(_SAMPLES):
        digest.update(os.pread(descriptor, _SAMPLE_BYTES, sample * max(0, size - _SAMPLE_BYTES) // (_SAMPLES - 1)))
