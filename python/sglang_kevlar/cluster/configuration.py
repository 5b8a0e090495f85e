"""Computes what a launch must have in common with others that serve the same requests. This imports SGLang.

That includes the model, which a digest of its directory identifies without reading every byte. Small files are hashed
completely. Of weight files, the digest covers the name, the size, the header (names, types, shapes and offsets of the
tensors) and samples of the data. Fine-tuning changes nearly every sample.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable, Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec
from huggingface_hub import try_to_load_from_cache
from sglang.srt.arg_groups.arg_utils import namespace_of
from sglang.srt.arg_groups.model_override_base import model_config_of
from sglang.srt.arg_groups.overrides import resolving_view
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.cluster.protocol import clip
from sglang_kevlar.config.configuration import ADAPTER_FILES, SECRETS, Configuration, Flags, stable_repr
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.upstream import hub
from sglang_kevlar.version import __version__
from sglang_kevlar.weights.rank.adapter_copies import AdapterCopies, AdapterUnavailableError

#: Flags in which the nodes of one group may differ: host-local paths, devices, ports and logging. All others must be
#: equal, because the ranks of a group make their decisions in lockstep.
_OF_A_NODE = """
    model_path tokenizer_path download_dir weight_loader_disable_mmap weight_loader_prefetch_checkpoints
    weight_loader_prefetch_num_threads weight_loader_drop_cache_after_load weight_cache_socket
    base_gpu_id gpu_id_step numa_node nccl_port
    dist_init_addr node_rank gated_launch_port host port fastapi_root_path ssl_keyfile ssl_certfile ssl_ca_certs
    ssl_keyfile_password api_key admin_api_key file_storage_path log_level log_level_http log_requests
    log_requests_level log_requests_format log_requests_target crash_dump_folder decode_log_interval
    export_metrics_to_file_dir
""".split()  # noqa: SIM905 - a list of that would be a page long
#: Further flags in which the groups of one server may differ: capacity, metrics, and settings of the frontend. The
#: operator must give all other flags alike.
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
    generation_tokens_buckets load_publish_endpoint enable_forward_pass_metrics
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
#: the names that `Configuration` has for flags, where they differ from SGLang's
_RENAMED = {"tp_size": "tp", "pp_size": "pp"}

#: Groups must agree on the flags in these namespaces of ``ServerArgs``, even where SGLang chose by the hardware. They
#: decide how a request is read, and the precision of weights and KV cache. The other namespaces choose kernels, memory
#: layouts and schedules, which change only the rounding.
_AGREED_NAMESPACES = ("serving", "model", "mm", "lora", "exec.features", "exec.deterministic", "exec.dllm")
#: Flags of other namespaces that frontends read, and the kind of device.
_AGREED_TOO = """
    device tp_size pp_size dp_size attn_dp_size disable_radix_cache speculative_algorithm
    speculative_num_steps speculative_eagle_topk speculative_num_draft_tokens
""".split()  # noqa: SIM905 - a list of that would be a page long
#: The suffixes of flags in `_AGREED_NAMESPACES` that only choose kernels.
_NOT_AGREED = ("_backend", "enable_tf32_matmul")

#: Flags that a frontend needs from its first group, even if the operator gave them only there.
_ALWAYS_REPORTED = ("device", "page_size", "chunked_prefill_size", "max_prefill_tokens")
#: The prefixes of flags that no group decides for a frontend: its own names, and what it may run, read and reach.
_OF_A_FRONTEND = (
    *SECRETS,
    *("served_model_name", "random_seed", "lora_paths", "trust_", "tool_server", "custom_", "allowed_", "allow_"),
)


def of_node(server_args: ServerArgs, common: Configuration, kevlar: KevlarArgs) -> Configuration:
    """What the nodes of one group must have in common. ``common``: what the group must share with other groups."""
    view = resolving_view(server_args)
    shown = {field: clip(str(getattr(kevlar, field))) for field in _KEVLAR_OF_A_GROUP}
    flags = _flags(lambda name: getattr(view, name), but=frozenset((*_OF_A_NODE, *_OWN_FIELD)))
    return msgspec.structs.replace(common, other={**common.other, **flags, **shown}, flags=None)


def of(server_args: ServerArgs, transfers_kv: bool = False, adapters_folder: str | None = None) -> Configuration:
    """The configuration of a launch with resolved arguments. Raises OSError if the model's files cannot be read.

    ``transfers_kv``: whether the groups use SGLang's KV transfer, which needs the same page size on both sides.
    ``adapters_folder``: that of the ranks' `AdapterCopies`. None for a launch without ranks, which needs no adapter.
    """
    view = resolving_view(server_args)
    model = model_config_of(server_args)
    paths = {"model_digest": server_args.model_path}
    if view.tokenizer_path not in (None, server_args.model_path):
        paths["tokenizer"] = view.tokenizer_path
    digests = {name: _digests(path, server_args.revision, model) for name, path in paths.items()}
    other = _flags(lambda name: getattr(view, name), _NOT_COMPARED)
    other |= {name: as_loaded for name, (as_loaded, _) in digests.items()}
    if view.lora_paths:
        other["lora_paths"] = clip(repr(_adapters(view.lora_paths)))
        if view.enable_lora and adapters_folder is not None:
            other[ADAPTER_FILES] = _digest_of_adapters(view.lora_paths, adapters_folder)
    dtype = str(model.dtype).removeprefix("torch.")
    # The resolved quantization is left out: it names the kernels for a checkpoint that all groups share.
    of_model = {"dtype": dtype, "kv_cache_dtype": view.kv_cache_dtype, "context_length": model.context_len}
    of_model |= {"page_size": view.page_size} if transfers_kv else {}
    return Configuration(
        version=__version__,
        upstream=version("sglang"),
        model=clip(", ".join(model.hf_config.architectures or ("unknown",))),
        model_digest=other.pop("model_digest"),
        tp=view.tp_size,
        pp=view.pp_size,
        dtype=dtype,
        quantization=view.quantization,
        kv_cache_dtype=view.kv_cache_dtype,
        page_size=view.page_size or 1,
        context_length=model.context_len,
        other=other,
        flags=Flags(
            given=_given(server_args) | {name: of_files for name, (_, of_files) in digests.items()},
            agreed=_agreed(view) | _shown(of_model),
            decided=_decided(server_args),
            commits=hub.commits(),
        ),
    )


def for_frontend(decided: Mapping[str, object]) -> dict[str, object]:
    """Those of a group's decisions that a frontend takes over."""
    return {
        name: value
        for name, value in decided.items()
        if name in _public_fields() and name not in _OF_A_NODE and not name.startswith(_OF_A_FRONTEND)
    }


def _public_fields() -> list[str]:
    return [name for name in ServerArgs.__struct_fields__ if not name.startswith(("_", *SECRETS))]


def _given(server_args: ServerArgs) -> dict[str, str]:
    """SGLang leaves the fields of ``server_args`` as they were parsed, and keeps its decisions beside them."""
    default = ServerArgs(model_path=server_args.model_path)
    names = [name for name in _public_fields() if name not in (*_OF_A_NODE, *_MAY_DIFFER)]
    values = {name: getattr(server_args, name) for name in names}
    return _shown({name: value for name, value in values.items() if value != getattr(default, name)})


def _agreed(view: Any) -> dict[str, str]:
    names = [name for name, namespace in namespace_of(ServerArgs).items() if namespace in _AGREED_NAMESPACES]
    names = [name for name in names if name not in _NOT_COMPARED and not name.endswith(_NOT_AGREED)]
    return _shown({name: getattr(view, name) for name in _public_fields() if name in (*names, *_AGREED_TOO)})


def _decided(server_args: ServerArgs) -> dict[str, object]:
    view = resolving_view(server_args)
    values = {name: getattr(view, name) for name in _public_fields()}
    changed = [
        name for name, value in values.items() if name in _ALWAYS_REPORTED or value != getattr(server_args, name)
    ]
    return for_frontend({name: values[name] for name in changed if _is_plain(values[name])})


def _is_plain(value: object) -> bool:
    """Whether the value arrives on another host as it is. The others, such as sizes of CUDA graphs, concern ranks."""
    if isinstance(value, dict):
        return all(isinstance(key, str) and _is_plain(each) for key, each in value.items())
    if isinstance(value, list):
        return all(map(_is_plain, value))
    return value is None or type(value) in (bool, int, float, str)


def _shown(values: Mapping[str, object]) -> dict[str, str]:
    return {
        _RENAMED.get(name, name): clip(stable_repr(sorted(value) if isinstance(value, set) else value))
        for name, value in values.items()
    }


def _adapters(lora_paths: Any) -> Any:
    """The id of each adapter by its name; the flag's own value as long as SGLang has not assigned ids."""
    if all(hasattr(ref, "lora_id") for ref in lora_paths):
        return {ref.lora_name: ref.lora_id for ref in lora_paths}
    return lora_paths


def _digest_of_adapters(lora_paths: Any, folder: str) -> str:
    """SGLang's ids tell only names and paths. This also makes the host's copies, so the ranks load these very files."""
    copies = AdapterCopies(folder, group=0)
    try:
        return _hashed({ref.lora_name: copies.files(ref.lora_id, ref.lora_path, None).digest for ref in lora_paths})
    except AdapterUnavailableError as error:
        raise OSError(f"--lora-paths: {error}") from error


def _digests(path: str, revision: str | None, model: Any) -> tuple[str, str]:
    """A digest of the model as SGLang has loaded its configuration on this host, and one of its files alone."""
    if os.path.isdir(path):
        return (digest := digest_of_directory(path)), digest
    # A model on a hub. Its files may not be here yet, but its revision identifies them.
    return _hashed([path, revision, model.hf_config.to_dict()]), _hashed([path, revision, _hub_config(path, revision)])


def _hashed(value: object) -> str:
    return hashlib.blake2b(json.dumps(value, sort_keys=True, default=str).encode(), digest_size=16).hexdigest()


def _hub_config(name: str, revision: str | None) -> str | None:
    """The text of the model's ``config.json`` in the cache of the Hugging Face hub, if it is there."""
    try:
        file = try_to_load_from_cache(name, "config.json", revision=revision)
    except ValueError:  # not a name on that hub
        return None
    return Path(file).read_text(encoding="utf-8") if isinstance(file, str) else None


def _flags(value_of: Callable[[str], Any], but: frozenset[str]) -> dict[str, str]:
    """The flags that are set. Both sides run the same SGLang release, so they have the same defaults."""
    found = {}
    for field in ServerArgs.__struct_fields__:
        if field.startswith("_") or field in but:
            continue
        value = value_of(field)
        if value not in (None, False, "", (), []):
            found[field] = clip(stable_repr(value))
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
