"""What becomes of requests at a failover, by the flags and the kinds of models that have a part in it.

Every other flag of a supported version (``upstream/flags_...txt``) works as in SGLang, and requests are continued
exactly. Each row says which test started the feature and lost a worker under it, if one did.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from sglang_kevlar.core.resumability import RecoveryMode

EXACTLY, AGAIN, ERROR = RecoveryMode.EXACTLY, RecoveryMode.AGAIN, RecoveryMode.ERROR


class Served(msgspec.Struct, frozen=True):
    """A flag of SGLang that is served, or some of its values."""

    field: str
    #: what operators should know
    remark: str = ""
    fate: RecoveryMode = EXACTLY
    #: the test that started it, as a path in the repository; empty if none did
    ran: str = ""
    #: these values in words; empty: all but SGLang's default
    when: str = ""
    #: whether a value is one of these; None: all but SGLang's default
    applies: Callable[[Any], bool] | None = None
    #: whether groups copy no KV from each other
    alone: bool = False


class Kind(msgspec.Struct, frozen=True):
    """A kind of model."""

    #: as the table begins with it
    name: str
    #: whether a model with this configuration (SGLang's ``ModelConfig``) is of the kind
    applies: Callable[[Any], bool]
    remark: str = ""
    fate: RecoveryMode = EXACTLY
    ran: str = ""


def _one_of(field: str, values: tuple[str, ...], remark: str = "", **how: Any) -> Served:
    words = " or ".join(f"`{value}`" for value in values)
    return Served(field, remark, when=words, applies=lambda value: str(value).lower() in map(str.lower, values), **how)


def _other_than(field: str, values: tuple[str, ...], remark: str = "", **how: Any) -> Served:
    """``values``: beside None, which counts as not set."""
    words = "other than " + " or ".join(f"`{value}`" for value in values)
    return Served(
        field, remark, when=words, applies=lambda value: value is not None and str(value) not in values, **how
    )


def _mamba(model_config: Any) -> bool:
    from sglang.srt.configs.hybrid_arch import mambaish_config

    return mambaish_config(model_config) is not None


# ---- models ----------------------------------------------------------------------------------------------------------

KINDS: tuple[Kind, ...] = (
    Kind("Multimodal models", lambda config: bool(config.is_multimodal), ran="test/e2e/test_images.py"),
    Kind("Models with sliding windows", lambda config: bool(config.is_hybrid_swa), ran="test/e2e/test_windows.py"),
    Kind("Models with linear attention or recurrent states", _mamba, ran="test/e2e/test_hybrid.py"),
)

# ---- speculative decoding --------------------------------------------------------------------------------------------

#: NEXTN is what SGLang calls EAGLE with the draft layers that a model brings along.
_SPECULATION_RAN = ("EAGLE", "EAGLE3", "NEXTN", "STANDALONE", "NGRAM")
_SPECULATION: tuple[Served, ...] = (
    _one_of("speculative_algorithm", _SPECULATION_RAN, ran="test/e2e/test_speculation.py"),
    Served(
        "speculative_algorithm",
        when="any other",
        applies=lambda value: value is not None and str(value).upper() not in _SPECULATION_RAN,
    ),
)

# ---- parallelism -----------------------------------------------------------------------------------------------------

_RANKS = "When a rank dies, all of its group are replaced, on GPUs with `--reform on` only the dead one."
_SPREAD = "The KV of a request is spread over the ranks of its group, and groups do not copy it from each other."
_PARTS = "Each part has requests and KV of its own. When a rank dies, all ranks of its group start anew."
_FRONTENDS = (
    "As many frontends behind one port, 16 at most. One, with `--worker-urls`, `--listen`, `--enable-http2` or "
    "`--batch-notify-size 1`."
)
_PARALLEL: tuple[Served, ...] = (
    Served(
        "dp_size",
        "As many worker groups (`--worker-groups`), each with all of the model. 1 is as if it were not given.",
    ),
    Served("tp_size", _RANKS),
    Served("pp_size", _RANKS),
    Served(
        "ep_size",
        "Inside a group, over its tensor-parallel ranks. When a rank dies, all ranks of its group start anew.",
    ),
    Served("attn_dp_size", _PARTS),
    Served("enable_dp_attention", "Then `--dp-size` is what `--attn-dp-size` is in SGLang 0.5.23. " + _PARTS),
    Served("nnodes", "On the command line only: the hosts become one worker group, with its frontend on the first."),
    _other_than("moe_a2a_backend", ("none",), "When a rank dies, all ranks of its group start anew."),
    Served("enable_megamoe_for_layernorm_sp"),
    Served("moe_dp_size"),
    Served("dwdp_size"),
    Served("dense_dwdp_size"),
    Served("shared_experts_dwdp_size"),
    Served("lm_head_vp_size"),
    Served("attn_cp_size", _SPREAD, AGAIN, when="above 1", applies=lambda value: bool(value and value > 1)),
    Served("dcp_size", _SPREAD, AGAIN, when="above 1", applies=lambda value: bool(value and value > 1)),
    Served("cp_kv_layout", _SPREAD, AGAIN, when="set", applies=bool),
    Served("enable_prefill_cp", _SPREAD, AGAIN, when="set", applies=bool),
    Served("enable_cp_tp_group_sharing", _SPREAD, AGAIN, when="set", applies=bool),
    Served("enable_kv_cache_sharding", _SPREAD, AGAIN, when="set", applies=bool),
    _other_than(
        "elastic_ep_backend",
        ("none",),
        "When a rank dies, its group is lost as a whole and starts anew. SGLang would go on with the others.",
    ),
    Served("max_ep_size", "Ranks cannot join a running group."),
    Served("base_gpu_id", "First device of group 0; the groups follow each other."),
    Served("gpu_id_step", "Between the ranks of a group, and from one group to the next."),
    Served("numa_node", "One entry for each device of all groups, by device index."),
    Served("nccl_port", "Does nothing: every start of every group picks a free port of its own."),
    Served("use_ray", "Does nothing: processes are started and watched by our supervisors."),
    Served("tokenizer_worker_num", _FRONTENDS),
    Served("enable_http_worker_reuseport", "Does nothing: frontends always share their port so."),
    Served("detokenizer_worker_num", "Does nothing: each worker group has one detokenizer."),
    _other_than("device", ("cuda", "cpu"), "Groups do not copy KV from each other.", fate=AGAIN),
)

# ---- what comes beside the tokens ------------------------------------------------------------------------------------

_HIDDEN = "A streamed request that returns the hidden states of all tokens ends; those of the last token go on."
_CAPTURED = "All groups compute the KV of all their tokens themselves, for they note the choices while they do."
_SIDE_OUTPUTS: tuple[Served, ...] = (
    Served("enable_return_hidden_states", _HIDDEN, ERROR),
    _one_of("return_hidden_states_mode", ("full",), _HIDDEN, fate=ERROR),
    Served("enable_return_aux_hidden_states", _HIDDEN, ERROR),
    Served("enable_return_routed_experts", _CAPTURED, AGAIN, when="set", applies=bool),
    Served(
        "enable_prefill_weight_versions",
        "All groups compute the KV of all their tokens themselves, for they note the weight version while they do.",
        AGAIN,
        when="set",
        applies=bool,
    ),
    Served("enable_return_indexer_topk", _CAPTURED, AGAIN, when="set", applies=bool),
)

# ---- KV --------------------------------------------------------------------------------------------------------------

_EXTERNAL = (
    "The external cache is shared by all groups, as by several servers; groups copy no KV from each other. Weights "
    "cannot be changed at run time, because the cache would keep KV of the old ones."
)
_KV: tuple[Served, ...] = (
    Served("disable_radix_cache", "A moved request is computed again from its first token.", AGAIN),
    Served(
        "kv_cache_dtype",
        "Of all groups. fp8 needs CUDA (or AMX). fp4, and fp8 on a CPU, are not shadowed: moved requests are computed "
        "again.",
    ),
    Served("hicache_size", "For each group."),
    Served("hicache_ratio", "For each group."),
    Served(
        "hicache_host_memory_fraction",
        "Each group takes this fraction of what is available when it starts: divide it by the number of groups.",
    ),
    Served(
        "enable_hierarchical_cache",
        "Each group has its own; it is empty after a restart. Other groups cannot copy what only the host tier has. On "
        "a CPU it needs SGLang 0.5.23 and a model without recurrent states.",
    ),
    Served(
        "hicache_storage_backend", "Shared by all groups. Keys name the weights, so KV is found with equal ones only."
    ),
    Served("hicache_storage_key_scheme", "With every scheme, keys name the weights."),
    Served("hybrid_cache_checkpoints_level", "A resumed request is recomputed from the last checkpoint of its state."),
    Served("enable_hi_engram", "Each group has its own."),
    Served("engram_config", "Tables in host memory are there for each group."),
    Served("enable_unified_cache_external_linker", _EXTERNAL, AGAIN, when="set", applies=bool),
    Served("enable_lmcache", _EXTERNAL, AGAIN, when="set", applies=bool),
    Served("enable_flexkv", _EXTERNAL, AGAIN, when="set", applies=bool),
    Served("enable_hisparse", "KV on the host is computed again, too.", AGAIN, when="set", applies=bool),
    Served("enable_pdmux", "", AGAIN, when="set", applies=bool),
)

# ---- computing -------------------------------------------------------------------------------------------------------

_KERNEL = "Experimental in SGLang."
_COMPUTING: tuple[Served, ...] = (
    Served(
        "disable_overlap_schedule",
        "Needed only where a custom logit processor reads the output; penalties are exact with overlap too.",
    ),
    Served(
        "enable_deterministic_inference",
        "SGLang 0.5 ignores `sampling_seed` without it. Seeded sampling is exact across a failover with it, and with "
        "SGLang 1.0 also without it where a result does not depend on the batch.",
    ),
    Served(
        "chunked_prefill_size",
        "With deterministic inference over Triton or FlashInfer at least 4096: SGLang never begins a prompt that is "
        "longer than a smaller one, nor what waits behind it.",
    ),
    Served(
        "dtype",
        "float32 is exact. In bf16 and fp16 a moved request goes on as it would have only with the KV that it had, and "
        "not when it has to be prefilled again: prefill and decode round differently.",
    ),
    Served("random_seed", "Drawn once at launch: all groups and restarts have the same."),
    Served("enable_nvidia_megakernel", _KERNEL, AGAIN, when="set", applies=bool),
    Served("enable_amd_monokernel", _KERNEL, AGAIN, when="set", applies=bool),
    Served("enable_eplb", "Experts may lie elsewhere in each group."),
    # It writes the KV of a token more than once, so another group could find an earlier state.
    Served(
        "dllm_algorithm", "A diffusion model does not append tokens, so none can be continued from.", ERROR, alone=True
    ),
    Served("enable_watermark", "The watermark continues after the delivered tokens."),
    Served("watermark_config", "The same for all groups."),
    Served("watermark_algorithm", "The watermark continues after the delivered tokens."),
    Served("mamba_backend"),
    Served("training_free_loop"),
    Served(
        "inkling2_loop_share_cache", "Each pass overwrites KV, so groups copy none.", AGAIN, when="set", applies=bool
    ),
    Served("paged_experts_enable_disk", "All groups of a host share the files; fill them once with `--stock`."),
    Served("paged_experts_host_memory_gb", "For each group."),
    Served("enable_paged_experts", "The experts that are paged lie in pinned host memory of each group."),
    Served("cpu_offload_gb", "For each group."),
)

# ---- requests --------------------------------------------------------------------------------------------------------

_SESSION = "A session (`/open_session`) lives in one group. When that is lost, its requests end, and later ones too."
_REQUESTS: tuple[Served, ...] = (
    Served("enable_lora", "Adapters loaded at run time are loaded again into a restarted group."),
    Served("lora_paths", "Ids are the same in all groups."),
    Served(
        "enable_custom_logit_processor",
        "A processor sees all tokens of a moved request; what it keeps elsewhere is lost.",
    ),
    Served(
        "is_embedding",
        "Requests are run again on another group. BERT and RoBERTa have neither prefix cache nor chunked prefill: they "
        "would give wrong embeddings.",
    ),
    Served("enable_mis", "Score requests are run again on another group."),
    Served("max_running_requests", "For each group."),
    Served("max_running_requests_cap", "For each group."),
    Served("max_queued_requests", "For each group. Requests that wait for a group are bounded by `--hold-queue`."),
    Served("max_total_tokens", "For each group."),
    Served("mem_fraction_static", "For each group, of its devices."),
    Served(
        "stream_interval",
        "Also how often a streaming request is journalled: at a failover, tokens not yet reported are computed again.",
    ),
    Served("enable_strict_thinking"),
    Served("skip_tokenizer_init", "Only token ids are journalled."),
    Served("enable_streaming_session", _SESSION, ERROR, alone=True),
    Served("enable_session_radix_cache", _SESSION, ERROR, alone=True),
    Served("enable_response_store", "Kept in the frontend: lost when the frontend dies."),
)

# ---- weights ---------------------------------------------------------------------------------------------------------

_SAVER = (
    "A group that starts while memory is released releases its own before it serves. Its start needs room for that."
)
_WEIGHTS: tuple[Served, ...] = (
    Served(
        "load_format",
        "With `presharded`, make the shards once with `--stock`: groups that start together would all write them.",
    ),
    Served(
        "weight_cache_mode",
        "`client`: each rank, and each spare, maps the weights of the daemon of its device. When that dies, the ranks "
        "that map it end at once, and with them their group. Weights cannot be changed at run time. `daemon` is like "
        "`off`: SGLang's launcher would start daemons that end with it.",
    ),
    Served("weight_cache_transport", "With `vmm_fd` the weights outlive the daemon, and so does the group."),
    Served("weight_cache_socket", "Of one rank; left out, each finds the daemon of its device."),
    Served(
        "checkpoint_engine_wait_weights_before_ready",
        "A group that starts later copies the weights from another group.",
    ),
    Served("enable_memory_saver", _SAVER, alone=True),  # a copy of KV may be under way when its memory goes
    Served("enable_weights_cpu_backup", _SAVER),
    Served("enable_draft_weights_cpu_backup", _SAVER),
    Served("weight_version", "A request is not continued on another version of the weights."),
)

# ---- operation -------------------------------------------------------------------------------------------------------

_OPERATION: tuple[Served, ...] = (
    Served(
        "watchdog_timeout", "Ends the group, which is restarted, not the server. `--hang-timeout` detects hangs sooner."
    ),
    Served("soft_watchdog_timeout", "In each group."),
    Served("enable_metrics", "SGLang's metrics of a group carry its number as a label."),
    Served("extra_metric_labels", "In all groups."),
    Served("crash_dump_folder", "Dumped when the frontend crashes."),
    Served("enable_http2", "Needs `granian`, as with SGLang."),
    Served("served_model_name", "The same for all groups."),
    Served("log_requests", "Prompts are logged as SGLang does; our own log lines never contain them."),
    Served(
        "gated_launch_port",
        "Of group 0; the next groups have the ports behind it. A group that starts again finds its gate open.",
    ),
    Served(
        "kv_events_config", "Each group publishes as a replica of its own: its port is behind that of the group before."
    ),
    Served("load_publish_endpoint", "As `--kv-events-config`."),
    Served(
        "enable_forward_pass_metrics",
        "Each group publishes as a replica of its own: its endpoint ends with its number.",
    ),
    Served(
        "msprobe_dump_config", "Files are named by rank: use `--worker-groups 1`, or groups overwrite each other's."
    ),
    Served("debug_tensor_dump_output_folder", "Each rank has a folder of its own in it, with its process id."),
)

# ---- tests -----------------------------------------------------------------------------------------------------------

#: which fields each test starts, of those that have one row
_TESTS: dict[str, str] = {
    "test/clients/test_clients.py": "served_model_name",
    "test/e2e/test_attention_parts.py": "attn_dp_size",
    "test/e2e/test_expert_parallel.py": "ep_size",
    "test/e2e/test_failover.py": """
        enable_deterministic_inference enable_lora lora_paths max_running_requests random_seed
    """,
    "test/e2e/test_flags.py": """
        crash_dump_folder debug_tensor_dump_output_folder detokenizer_worker_num disable_radix_cache
        enable_custom_logit_processor enable_http2 enable_response_store enable_return_hidden_states
        enable_session_radix_cache enable_streaming_session enable_strict_thinking extra_metric_labels
        gated_launch_port kv_events_config load_format load_publish_endpoint log_requests nccl_port
        return_hidden_states_mode skip_tokenizer_init soft_watchdog_timeout stream_interval use_ray watchdog_timeout
        weight_version
    """,
    "test/e2e/test_embeddings_again.py": "is_embedding",
    "test/e2e/test_hicache_storage.py": "hicache_storage_backend hicache_storage_prefetch_policy",
    "test/e2e/test_lone_group.py": "enable_hierarchical_cache hicache_size",
    "test/e2e/test_neighbour_kv.py": "chunked_prefill_size disable_overlap_schedule pp_size tp_size",
    "test/e2e/test_operation.py": "enable_metrics",
    "test/e2e/test_own_nodes.py": "nnodes",
    "test/e2e/test_shadow.py": "dtype",
    "test/e2e/test_frontends_on_one_port.py": "tokenizer_worker_num",
    "test/e2e/test_soak.py": "max_total_tokens",
    "test/e2e/test_weight_cache.py": "weight_cache_mode weight_cache_socket",
    "test/gpu/test_failover_on_devices.py": "gpu_id_step",
    "test/gpu/test_reform_on_devices.py": "mem_fraction_static",
    "test/unit/worker/test_scheduler_queue_limit.py": "max_queued_requests",
    "test/unit/upstream/test_upstream_commands.py": "dp_size",
}
_TEST_OF = {field: test for test, fields in _TESTS.items() for field in fields.split()}

_ROWS = (*_SPECULATION, *_PARALLEL, *_SIDE_OUTPUTS, *_KV, *_COMPUTING, *_REQUESTS, *_WEIGHTS, *_OPERATION)
SERVED: tuple[Served, ...] = tuple(
    msgspec.structs.replace(row, ran=row.ran or _TEST_OF.get(row.field, "")) for row in _ROWS
)
