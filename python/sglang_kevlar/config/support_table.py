"""The support table: which SGLang flags are refused, and how requests recover after a failover with the others.

A flag is refused only if serving it would break the server or silently change the output. A flag of a supported SGLang
version (``upstream/adapter/flags_*.txt``) that has no row is expected to work as in SGLang, with exact resume. Some
rows are for flags that only one supported version has. `config.support_matrix` queries and renders the table.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from sglang_kevlar.core.resumability import RecoveryMode

EXACT, RECOMPUTED, ERROR = RecoveryMode.EXACT, RecoveryMode.RECOMPUTED, RecoveryMode.ERROR
APPROXIMATE = RecoveryMode.APPROXIMATE


class Served(msgspec.Struct, frozen=True):
    """A supported SGLang flag, or some of its values."""

    field: str
    #: What operators should know about the flag.
    remark: str = ""
    #: How in-flight requests recover when their worker group fails.
    recovery_mode: RecoveryMode = EXACT
    #: Repository path of a test that ran with the flag. Empty: untested.
    ran: str = ""
    #: The values that this row covers, in words. Empty: all except SGLang's default.
    when: str = ""
    #: Whether this row covers a value. None: all except SGLang's default.
    applies: Callable[[Any], bool] | None = None
    #: Whether the flag disables KV copies between worker groups.
    alone: bool = False
    #: Whether ``remark`` is also logged at startup, because the flag does not do what an SGLang user expects.
    warns: bool = False


class Kind(msgspec.Struct, frozen=True):
    """A supported class of models. ``remark``, ``recovery_mode`` and ``ran`` are as in `Served`."""

    #: Capitalized, as the rendered table shows it.
    name: str
    #: Whether a model belongs to the class, given SGLang's ``ModelConfig``.
    applies: Callable[[Any], bool]
    remark: str = ""
    recovery_mode: RecoveryMode = EXACT
    ran: str = ""


class RefusedFlag(msgspec.Struct, frozen=True):
    """An SGLang flag that is refused for some values. The operator sees ``reason``."""

    field: str
    #: The refused values, in words.
    when: str
    applies: Callable[[Any], bool]
    reason: str


class Dropped(msgspec.Struct, frozen=True):
    """A flag that SGLang has removed, and that stored commands may still have. It is accepted and ignored."""

    field: str
    takes_value: bool
    reason: str


def _in_words(values: tuple[str, ...]) -> str:
    return " or ".join(f"`{value}`" for value in values)


def _refused(field: str, reason: str) -> RefusedFlag:
    return RefusedFlag(field, "set", bool, reason)


def _refused_port(field: str, reason: str) -> RefusedFlag:
    return RefusedFlag(field, "set", lambda value: value is not None, reason)


def _refused_values(field: str, values: tuple[str, ...], reason: str) -> RefusedFlag:
    return RefusedFlag(field, _in_words(values), lambda value: value in values, reason)


def _recomputed(field: str, remark: str = "") -> Served:
    """A flag with which the KV cache is always recomputed after a failover."""
    return Served(field, remark, RECOMPUTED, when="set", applies=bool)


def _one_of(field: str, values: tuple[str, ...], remark: str = "", **fields: Any) -> Served:
    lowered = [value.lower() for value in values]
    return Served(field, remark, when=_in_words(values), applies=lambda value: str(value).lower() in lowered, **fields)


def _other_than(field: str, values: tuple[str, ...], remark: str = "", **fields: Any) -> Served:
    """A row for all values except ``values`` and None, which means that the flag is not set."""
    when = f"other than {_in_words(values)}"
    return Served(
        field, remark, when=when, applies=lambda value: value is not None and str(value) not in values, **fields
    )


def _above_one(value: int | None) -> bool:
    return value is not None and value > 1


def _checks_cached_prefixes(kv_canary: str | None) -> bool:
    if kv_canary in (None, "none"):
        return False
    from sglang_kevlar.upstream.adapter import flags_api

    return flags_api.canary_checks_prefixes()


def _is_mamba(model_config: Any) -> bool:
    from sglang.srt.configs.hybrid_arch import mambaish_config

    return mambaish_config(model_config) is not None


# Reasons that several refused flags share.
_NODES = "multi-node flags must be given on the command line, not in a config file or through the Python API"
_GRPC = "the frontend does not record requests that bypass the HTTP server, so they could not be resumed"
_PD = "SGLang's PD requests could not be resumed; for PD disaggregation use --worker-groups M+N --prefill-groups M"
_DECODE_WORKER = "it needs --disaggregation-mode decode, which is not supported; --max-running-requests limits a batch"
_ENCODER = "an encoder server sends its output once, to one group, so a migrated request would wait for it forever"
_HELPER = "the ranks would need a helper process that only SGLang's own launcher starts"
_STOCK = "--stock (SGLang's own server, without failover)"
_OCR = f"the scheduler keeps state for each page of a document, which no other replica could restore; use {_STOCK}"
_ONCE = f"all replicas would write the same files; write them once with {_STOCK}"
_CLOVER = (
    "its output depends on where each block of draft tokens begins, which a failover would change, and its sampler "
    f"bypasses the check for invalid logits; use {_STOCK}"
)
_NO_JOINING = "ranks that join a running group could not be monitored; start another group instead"
_TLS_PORT = "only SGLang's Rust server has a second listener for TLS; --ssl-certfile serves TLS on --port"
_CLIENT_CERTIFICATES = (
    "only SGLang's Rust server checks client certificates; use --api-key, or a proxy that checks them"
)
_METRICS_PORT = (
    "the frontend opens its own ports; --prometheus-port serves /metrics on a dedicated port, and --admin-port also "
    "removes it from --port"
)
_PUBLISHED_PROBES = (
    f"the receiver would see internal request IDs, and a resumed request as a new one without its history; use {_STOCK}"
)

# Remarks that several supported flags share.
_PER_GROUP = "The value applies to each replica separately."
_GROUP_RESTARTS = "When a rank crashes, its whole group restarts."
_ELASTIC_EP = (
    "Elastic EP does not keep the surviving ranks here: when a rank crashes, its whole group restarts, and the "
    "group's requests resume as after any other crash. To keep those ranks serving, run SGLang's own server behind "
    "the router (`sglang_kevlar.launch_router`)."
)
_RANKS = "When a rank crashes, its whole group restarts. On GPUs with `--reform on`, only that rank is replaced."
_SHARDED = "A request's KV cache is sharded across the ranks of its group, and is not copied between groups."
_DP_ATTENTION = "Each DP rank has its own requests and KV cache. " + _GROUP_RESTARTS
_HIDDEN = "A failover ends a stream that returns all tokens' hidden states, but not one that returns only the last."
_CAPTURED = "Replicas do not copy KV from each other, because the returned indices are recorded only in a forward pass."
_EXTERNAL_CACHE = (
    "All groups share the external cache, as separate servers would, and do not copy KV from each other. Weights "
    "cannot be updated at run time, because the cache would keep KV from the old weights."
)
_CHECKPOINTED = "On GPUs, a failover recomputes the tokens since the last replicated snapshot of the window or state."
_OTHER_DRAFTS = (
    "KV cache replication works with DFLASH, DSPARK and DFLY. With the remaining algorithms it is off, so on GPUs a "
    "migrated request is recomputed from its first token."
)
_EXPERIMENTAL = "Experimental in SGLang."
_PER_FRONTEND = "The value applies to each frontend separately."
_SAME_KV_FORMAT = "Changes the format of the KV cache, so all replicas need the same value."
_QUEUE_AGE = "A request's age counts from its arrival in a replica, so it restarts at a failover."
_OF_CLOVER = "No effect, because `--speculative-algorithm CLOVER` is refused."
_TOKEN_MAP = "No effect, because `--speculative-token-map-record` is refused."
_WATERMARK = "After a failover, the watermark continues from the tokens that the client has received."
_SESSION = "A session (`/open_session`) lives in one replica. If that replica fails, all requests of the session fail."
_MEMORY_SAVER = (
    "If a group starts while the server has released its GPU memory, that group releases its memory too. The group "
    "first has to start completely, and needs enough free memory for that."
)

#: NEXTN is SGLang's name for EAGLE with the model's built-in draft layers.
TESTED_SPECULATION = ("EAGLE", "EAGLE3", "NEXTN", "STANDALONE", "NGRAM")

TABLE: tuple[RefusedFlag | Dropped | Kind | Served, ...] = (
    # ---- Refused flags
    RefusedFlag("nnodes", "above 1, in a config file or the Python API", _above_one, _NODES),
    RefusedFlag(
        "node_rank",
        "above 0, in a config file or the Python API",
        lambda value: value is not None and value > 0,
        _NODES,
    ),
    RefusedFlag("dist_init_addr", "set, in a config file or the Python API", bool, _NODES),
    _refused("grpc_mode", _GRPC),
    _refused("grpc_port", _GRPC),
    _refused("sidecar", "the sidecar is a client of the gRPC server, which is not supported"),
    _refused_port("ssl_port", _TLS_PORT),
    _refused_values("plaintext_listener_routes", ("probe",), _TLS_PORT),
    _refused_values("ssl_client_auth", ("required",), _CLIENT_CERTIFICATES),
    _refused("ssl_allowed_client_identities", _CLIENT_CERTIFICATES),
    _refused_port("metrics_server_port", _METRICS_PORT),
    _refused_values("disaggregation_mode", ("prefill", "decode"), _PD),
    _refused("enable_pd_role_switch", _PD),
    _refused("disaggregation_decode_admission_cap", _DECODE_WORKER),
    _refused("disaggregation_decode_admission_max_wait_ms", _DECODE_WORKER),
    _refused("encoder_only", f"an encoder-only server generates nothing to resume; use {_STOCK}"),
    _refused("language_only", _ENCODER),
    _refused("encoder_urls", _ENCODER),
    _refused("enable_adaptive_dispatch_to_encoder", _ENCODER),
    _refused("enable_elastic_expert_backup", _HELPER),
    _refused("ep_join_mode", _NO_JOINING),
    _refused("elastic_ep_live_scale", _NO_JOINING),
    _refused_values(
        "decoupled_spec_role",
        ("verifier", "drafter"),
        "worker groups lack the sockets that connect verifier and drafter",
    ),
    RefusedFlag("speculative_algorithm", "`CLOVER`", lambda value: str(value).upper() == "CLOVER", _CLOVER),
    _refused("delete_ckpt_after_loading", "a restarted group has to load the checkpoint again"),
    _refused("remote_instance_weight_loader_start_seed_via_transfer_engine", _HELPER),
    _refused_values(
        "load_format",
        ("remote_instance",),
        "the server that supplies the weights sends them only once, so a restarted replica could not load them",
    ),
    _refused("checkpoint_prepare_on_startup", f"a process checkpoint does not restore requests; use {_STOCK}"),
    _refused("cuda_graph_persistence", "it needs SGLang's own launcher, and all groups would write the same archive"),
    _refused("uocr_doc_split", _OCR),
    _refused("uocr_max_page_tokens", _OCR),
    _refused("modelopt_checkpoint_save_path", _ONCE),
    _refused("modelopt_export_path", _ONCE),
    _refused(
        "speculative_token_map_record",
        f"each frontend would count only the requests since its own start, and write the same file; use {_STOCK}",
    ),
    _refused("activation_monitor_publish_endpoint", _PUBLISHED_PROBES),
    _refused("activation_monitor_publish_probes", _PUBLISHED_PROBES),
    _refused("activation_monitor_publish_input_scores", _PUBLISHED_PROBES),
    _refused("debug_tensor_dump_input_file", f"SGLang shuts the server down after one request; use {_STOCK}"),
    # ---- Flags that SGLang removed
    Dropped(
        "cuda_graph_tc_compiler", True, "SGLang 0.5.23 removed the tc_piecewise CUDA graphs whose compiler it selected"
    ),
    Dropped("speculative_skip_dp_mlp_sync", False, "SGLang 0.5.23 removed it"),
    # ---- Models
    Kind("Multimodal models", lambda config: bool(config.is_multimodal), ran="test/e2e/test_images.py"),
    Kind(
        "Models with sliding windows",
        lambda config: bool(config.is_hybrid_swa),
        _CHECKPOINTED,
        ran="test/e2e/test_sliding_window_models.py",
    ),
    Kind("Models with linear attention or recurrent states", _is_mamba, _CHECKPOINTED, ran="test/e2e/test_hybrid.py"),
    # ---- Speculative decoding
    _one_of("speculative_algorithm", TESTED_SPECULATION, ran="test/e2e/test_speculation.py"),
    Served(
        "speculative_algorithm",
        _OTHER_DRAFTS,
        when="any other",
        applies=lambda value: value is not None and str(value).upper() not in (*TESTED_SPECULATION, "CLOVER"),
    ),
    Served("speculative_clover_accept_rule", _OF_CLOVER),
    Served("speculative_clover_accept_ratio", _OF_CLOVER),
    Served("speculative_clover_accept_delta", _OF_CLOVER),
    Served("speculative_token_map_record_path", _TOKEN_MAP),
    Served("speculative_token_map_size", _TOKEN_MAP),
    # ---- Parallelism
    Served(
        "dp_size",
        "Sets the number of worker groups (`--worker-groups`), each a full model replica. 1 is the same as unset.",
        ran="test/unit/upstream/test_upstream_commands.py",
    ),
    Served("tp_size", _RANKS, ran="test/e2e/test_layout_failover.py"),
    Served("pp_size", _RANKS, ran="test/e2e/test_layout_failover.py"),
    Served(
        "ep_size",
        "The experts are split across the tensor-parallel ranks of each replica. " + _GROUP_RESTARTS,
        ran="test/e2e/test_expert_parallel.py",
    ),
    Served("attn_dp_size", _DP_ATTENTION, ran="test/e2e/test_dp_attention_failover.py"),
    Served(
        "nnodes",
        "Command line only. The nodes form one worker group, with the frontend on the first node.",
        ran="test/e2e/test_multinode_launch.py",
    ),
    _other_than("moe_a2a_backend", ("none",), _GROUP_RESTARTS),
    Served("enable_megamoe_for_layernorm_sp"),
    Served("mscclpp_mode"),
    Served("mscclpp_ep_layout"),
    Served("pp_transport_backend"),
    Served("moe_dp_size"),
    Served("dwdp_size"),
    Served("dense_dwdp_size"),
    Served("shared_experts_dwdp_size"),
    Served("lm_head_vp_size"),
    Served("attn_cp_size", _SHARDED, RECOMPUTED, when="above 1", applies=_above_one),
    Served("dcp_size", _SHARDED, RECOMPUTED, when="above 1", applies=_above_one),
    _recomputed("cp_kv_layout", _SHARDED),
    _recomputed("enable_prefill_cp", _SHARDED),
    _recomputed("cp_decode_attn_mode", _SHARDED),
    _recomputed("enable_cp_tp_group_sharing", _SHARDED),
    _recomputed("enable_kv_cache_sharding", _SHARDED),
    _other_than("elastic_ep_backend", ("none",), _ELASTIC_EP + " Refused with DP attention.", warns=True),
    Served("max_ep_size", "A running replica cannot grow to this size, because ranks cannot join it."),
    Served("base_gpu_id", "First device of group 0. The other groups use the devices that follow."),
    Served(
        "gpu_id_step",
        "The step separates the GPUs within a group, and also one group's last GPU from the next group's first.",
        ran="test/gpu/test_failover_on_devices.py",
    ),
    Served("numa_node", "Give one NUMA node for each device of all replicas, in the order of the device indices."),
    Served("nccl_port", "Ignored: each group picks a free port at every start.", ran="test/e2e/test_flags.py"),
    Served(
        "use_ray", "Ignored: SGLang-Kevlar's supervisors start and monitor the processes.", ran="test/e2e/test_flags.py"
    ),
    Served(
        "tokenizer_worker_num",
        "Sets the number of frontend processes that share the port, at most 16. With `--worker-urls`, `--listen`, "
        "`--enable-http2` or `--batch-notify-size 1`, only one frontend starts.",
        ran="test/e2e/test_frontends_on_one_port.py",
    ),
    Served("enable_http_worker_reuseport", "Ignored: frontends always share their port with SO_REUSEPORT."),
    Served("detokenizer_worker_num", "Ignored: each worker group has one detokenizer.", ran="test/e2e/test_flags.py"),
    _other_than("device", ("cuda", "cpu"), "Groups do not copy KV from each other.", recovery_mode=RECOMPUTED),
    # ---- Outputs other than tokens
    Served("enable_return_hidden_states", _HIDDEN, ERROR, ran="test/e2e/test_flags.py"),
    _one_of("return_hidden_states_mode", ("full",), _HIDDEN, recovery_mode=ERROR, ran="test/e2e/test_flags.py"),
    Served("enable_return_aux_hidden_states", _HIDDEN, ERROR),
    _recomputed("enable_return_routed_experts", _CAPTURED),
    _recomputed(
        "enable_prefill_weight_versions",
        "Replicas do not copy KV from each other, because the weight version is recorded only in a forward pass.",
    ),
    _recomputed("enable_return_indexer_topk", _CAPTURED),
    Served("activation_monitors", "After a failover, the next replica scores only the tokens that it generates."),
    Served("activation_monitor_publish_queue_bytes", "No effect, because publishing is refused."),
    # ---- KV cache
    Served(
        "disable_radix_cache",
        "A migrated request is recomputed from its first token.",
        RECOMPUTED,
        ran="test/e2e/test_flags.py",
    ),
    Served(
        "kv_cache_dtype",
        "Applies to all groups. fp8 needs CUDA (or AMX). A KV cache in fp4, or in fp8 on CPUs, is not replicated, so "
        "migrated requests are recomputed.",
    ),
    Served("hicache_size", _PER_GROUP, ran="test/e2e/test_single_group_recovery.py"),
    Served("kv_cache_dtype_skip_layers", _SAME_KV_FORMAT),
    Served("enable_bf16_indexer", _SAME_KV_FORMAT),
    Served("hicache_ratio", _PER_GROUP),
    Served("hicache_mamba_size", _PER_GROUP),
    Served(
        "hicache_mamba_dtype",
        "All replicas need the same value. `int8` rounds the recurrent states in the host tier, so a request that "
        "resumes from there can differ from a failure-free run, as after any other hit in that tier.",
    ),
    Served(
        "hicache_host_memory_fraction",
        "Each replica takes this fraction of the memory free at its start, so divide the value by the replica count.",
    ),
    Served(
        "enable_hierarchical_cache",
        "Each group has its own cache, which is empty after a restart. Other groups cannot copy KV that is only in "
        "the host tier. On CPUs it needs a model without recurrent states.",
        ran="test/e2e/test_single_group_recovery.py",
    ),
    Served(
        "hicache_storage_backend",
        "All replicas share the storage. Its keys identify the weights, so KV from other weights is never loaded.",
        ran="test/e2e/test_hicache_storage.py",
    ),
    Served("hicache_storage_key_scheme", "In every scheme, the keys identify the weights that computed the stored KV."),
    Served("hybrid_cache_checkpoints_level", "A failover recomputes the tokens since the last saved recurrent state."),
    Served(
        "hybrid_cache_checkpoint_policy",
        "With `prefill` at checkpoint level 2, KV cache replication is off for models with recurrent states.",
    ),
    Served("enable_hi_engram", _PER_GROUP),
    Served("engram_config", "Each replica has its own Engram tables in host memory."),
    _recomputed("enable_unified_cache_external_linker", _EXTERNAL_CACHE),
    _recomputed("enable_lmcache", _EXTERNAL_CACHE),
    _recomputed("enable_flexkv", _EXTERNAL_CACHE),
    _recomputed("enable_hisparse", "After a failover, the KV that HiSparse kept in host memory is recomputed too."),
    Served(
        "kv_canary",
        "Reused KV has no canary labels, so SGLang would report it as corrupt.",
        RECOMPUTED,
        when="other than `none`, since SGLang 1.0.2",
        applies=_checks_cached_prefixes,
    ),
    # ---- Model execution
    Served(
        "enable_decoder_swa_bounded_replay",
        "With this flag, a prefill computes the last layers only for its last tokens. A failover prefills tokens that "
        "were first decoded, so results can change. `--no-enable-decoder-swa-bounded-replay` avoids that.",
        APPROXIMATE,
        when="set, as by default for DeepSeek V4.1 on GPUs",
        applies=bool,
    ),
    Served(
        "disable_overlap_schedule",
        "An exact resume needs this flag only if a custom logit processor reads the output. Penalties do not need it.",
        ran="test/e2e/test_layout_failover.py",
    ),
    Served(
        "enable_deterministic_inference",
        "Makes seeded sampling exact across a failover. Without this flag, SGLang repeats a seeded response only if "
        "the logits do not depend on the other requests in the batch.",
        ran="test/e2e/test_failover.py",
    ),
    Served(
        "chunked_prefill_size",
        "Use at least 4096 for deterministic inference with Triton or FlashInfer. With less, SGLang never schedules a "
        "prompt longer than the chunk size, nor the requests queued behind it.",
        ran="test/e2e/test_layout_failover.py",
    ),
    Served(
        "dtype",
        "float32 is exact. In bf16 and fp16, a migrated request matches the failure-free output only if its KV cache "
        "is reused. If it is prefilled again, it may differ: prefill and decode round differently.",
        ran="test/e2e/test_shadow.py",
    ),
    Served(
        "random_seed",
        "Each replica and each restart samples with its own seed, which follows from this one. So a launch is "
        "reproducible, and samples do not repeat after a recovery. Launches that join with the same seed sample alike.",
        ran="test/e2e/test_sample_seeds.py",
    ),
    _recomputed("enable_nvidia_megakernel", _EXPERIMENTAL),
    _recomputed("enable_megakernel", _EXPERIMENTAL),
    _recomputed("enable_amd_monokernel", _EXPERIMENTAL),
    _recomputed("enable_xpu_monokernel", _EXPERIMENTAL),
    _recomputed("enable_npu_megakernel"),
    _recomputed("model_forward_backend", _EXPERIMENTAL),
    Served("disable_flash_rebalance"),
    Served("enable_eplb", "Expert placement may differ between groups."),
    # A diffusion model writes a token's KV more than once, so another group could copy an outdated state.
    Served(
        "dllm_algorithm", "A diffusion model cannot resume from the tokens that it has delivered.", ERROR, alone=True
    ),
    Served("enable_watermark", _WATERMARK),
    Served("watermark_config", "The same for all groups."),
    Served("watermark_algorithm", _WATERMARK),
    Served("mamba_backend"),
    Served("training_free_loop"),
    _recomputed(
        "inkling2_loop_share_cache",
        "The model runs some layers several times per token and overwrites their KV, so KV is not replicated.",
    ),
    Served("paged_experts_enable_disk", f"A host's replicas share the experts' files. Create them with {_STOCK}."),
    Served("paged_experts_host_memory_gb", _PER_GROUP),
    Served("enable_paged_experts", "Each group holds the paged experts in its own pinned host memory."),
    Served("cpu_offload_gb", _PER_GROUP),
    # ---- Requests
    Served(
        "enable_lora",
        "Adapters loaded at run time are reloaded into a restarted group.",
        ran="test/e2e/test_failover.py",
    ),
    Served("lora_paths", "Each adapter has the same ID in all replicas.", ran="test/e2e/test_failover.py"),
    Served(
        "enable_custom_logit_processor",
        "After a failover, a processor sees all of the request's tokens, but any other state that it kept is lost.",
        ran="test/e2e/test_flags.py",
    ),
    Served(
        "is_embedding",
        "A failed replica's requests are retried on another. For BERT and RoBERTa, the server turns the prefix cache "
        "and chunked prefill off, because both would produce wrong embeddings.",
        ran="test/e2e/test_embedding_retry.py",
    ),
    Served("enable_mis", "A failed replica's multi-item scoring requests are retried on another replica."),
    Served("max_running_requests", _PER_GROUP, ran="test/e2e/test_failover.py"),
    Served("max_running_requests_cap", _PER_GROUP),
    Served("prefill_chunk_share_min_tokens"),
    Served("shortest_prefill_small_bypass_tokens"),
    Served("shortest_prefill_age_cap_s", _QUEUE_AGE),
    Served("shortest_prefill_hard_age_cap_s", _QUEUE_AGE),
    Served("max_mm_patch_tokens_per_request"),
    Served("max_prefill_mm_patch_tokens", _PER_GROUP),
    Served("mm_decode_slots", _PER_FRONTEND),
    Served("mm_preprocess_cache_admission", "Each frontend has its own cache."),
    Served(
        "mm_preprocessing_device",
        "`cuda` applies only where `--media-device` lets the frontend use a GPU. Elsewhere it becomes `cpu`, with a "
        "warning.",
    ),
    Served(
        "mm_feature_shm_budget_mb",
        "Ignored: the frontend does not keep media in /dev/shm. `--media-memory` limits their memory instead.",
        warns=True,
    ),
    Served(
        "max_queued_requests",
        "The limit is per serving worker group, and also counts the requests that wait in the frontend. While no group "
        "serves, `--hold-queue` limits the waiting requests instead.",
        ran="test/unit/worker/test_scheduler_queue_limit.py",
    ),
    Served("max_total_tokens", _PER_GROUP, ran="test/e2e/test_soak.py"),
    Served(
        "mem_fraction_static",
        "Applies to each replica separately, as a fraction of the memory of that replica's devices.",
        ran="test/gpu/test_reform_on_devices.py",
    ),
    Served(
        "stream_interval",
        "Also sets how often the frontend records a stream's tokens. Unrecorded tokens are recomputed at a failover.",
        ran="test/e2e/test_flags.py",
    ),
    Served("enable_strict_thinking", ran="test/e2e/test_flags.py"),
    Served("skip_tokenizer_init", "Requests resume from token IDs alone.", ran="test/e2e/test_flags.py"),
    Served("enable_streaming_session", _SESSION, ERROR, ran="test/e2e/test_flags.py"),
    Served("enable_session_radix_cache", _SESSION, ERROR, ran="test/e2e/test_flags.py"),
    Served(
        "enable_response_store",
        "Stored responses are kept in the frontend's memory, and are lost if the frontend crashes.",
        ran="test/e2e/test_flags.py",
    ),
    # ---- Weights
    Served(
        "load_format",
        f"With `presharded`, first create the shards with {_STOCK}. Otherwise all replicas write them at once.",
        ran="test/e2e/test_flags.py",
    ),
    Served(
        "weight_cache_mode",
        "Each rank and each spare rank maps the weights from its GPU's daemon. With `daemon` the launch starts the "
        "daemons, and they outlive the ranks; with `client` you start them. If a daemon crashes, its group restarts. "
        "Weights cannot be updated at run time.",
        ran="test/e2e/test_weight_cache.py",
    ),
    Served("weight_cache_transport", "With `vmm_fd`, the weights and the group survive a crash of the daemon."),
    Served(
        "weight_cache_socket",
        "For `client`, and only with one rank on one GPU. Without this flag, each rank finds the daemon of its GPU.",
        ran="test/e2e/test_weight_cache.py",
    ),
    Served(
        "checkpoint_engine_wait_weights_before_ready",
        "A replica that starts after the weights have arrived copies them from another replica.",
    ),
    Served("enable_memory_saver", _MEMORY_SAVER),
    Served("enable_weights_cpu_backup", _MEMORY_SAVER),
    Served("enable_draft_weights_cpu_backup", _MEMORY_SAVER),
    Served("weight_version", "A request resumes only on the same weight version.", ran="test/e2e/test_flags.py"),
    # ---- Operations
    Served(
        "watchdog_timeout",
        "A timeout restarts the replica, and does not stop the server. `--hang-timeout` detects most hangs sooner.",
        ran="test/e2e/test_flags.py",
    ),
    Served("soft_watchdog_timeout", _PER_GROUP, ran="test/e2e/test_flags.py"),
    Served("gc_freeze_after_batches"),
    Served("gc_freeze_every_batches"),
    Served("enable_metrics", "SGLang's metrics are labeled with the group number.", ran="test/e2e/test_operation.py"),
    Served("extra_metric_labels", "Applies to all groups.", ran="test/e2e/test_flags.py"),
    Served(
        "crash_dump_folder",
        "When a replica crashes or hangs, each frontend writes a dump in SGLang's format, and keeps its first and its "
        "four latest ones.",
        ran="test/e2e/test_flags.py",
    ),
    Served("enable_http2", "Needs `granian<3`, as with SGLang.", ran="test/e2e/test_flags.py"),
    Served("served_model_name", "The same for all groups.", ran="test/clients/test_clients.py"),
    Served(
        "log_requests",
        "Prompts are logged as in SGLang. SGLang-Kevlar's own log lines never contain them.",
        ran="test/e2e/test_flags.py",
    ),
    Served(
        "gated_launch_port",
        "Replica 0 uses this port, and the others the next ports. Only a replica's first start needs `/gate/activate`.",
        ran="test/e2e/test_flags.py",
    ),
    Served(
        "kv_events_config",
        "Each group publishes its own KV events. Group 0 uses the given port, and the other groups the next ports.",
        ran="test/e2e/test_flags.py",
    ),
    Served("load_publish_endpoint", "Each replica publishes on its own port.", ran="test/e2e/test_flags.py"),
    Served(
        "enable_forward_pass_metrics",
        "Each group publishes its own metrics, at an endpoint that ends with the group number.",
    ),
    Served(
        "msprobe_dump_config",
        "Dump files are named by rank. Use `--worker-groups 1`, or the replicas overwrite each other's files.",
    ),
    Served(
        "debug_tensor_dump_output_folder",
        "Each rank writes to its own subdirectory, named with its process ID.",
        ran="test/e2e/test_flags.py",
    ),
)

REFUSED = tuple(row for row in TABLE if isinstance(row, RefusedFlag))
DROPPED = tuple(row for row in TABLE if isinstance(row, Dropped))
KINDS = tuple(row for row in TABLE if isinstance(row, Kind))
SERVED = tuple(row for row in TABLE if isinstance(row, Served))

#: Environment variables that are refused, with the reason. They would enable features like the refused flags.
REFUSED_ENVIRONMENT: dict[str, str] = {
    "SGLANG_RUST_SERVER": "the Rust server runs inside a scheduler, whose crash would break the client connections",
    "DUMPER_SERVER_PORT": f"anyone who reaches the port can run code on the server (CVE-2026-111391); use {_STOCK}",
    "SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE": "each replica needs a new rendezvous address at every start",
}
