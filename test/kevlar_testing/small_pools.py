"""The KV pool that SGLang's own configurator builds for resolved flags, small, in host memory and without a model."""

from __future__ import annotations

from importlib import import_module
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from sglang.srt.arg_groups.model_override_base import resolving_view
from sglang.srt.configs.model_config import AttentionArch, ModelConfig
from sglang.srt.configs.model_execution import ModelRole, resolve_model_execution_configs
from sglang.srt.model_executor.model_runner_components.layer_setup import ModelLayerInfo
from sglang.srt.runtime_context import SpawnRanks, get_context, install_model_execution_configs, publish
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

from sglang_kevlar.upstream.adapter import is_1_0_1

upstream: Any = import_module("sglang.srt.mem_cache.kv_cache_configurator" + ("" if is_1_0_1() else ".configurator"))

_TOKENS = 512


def small_pool(server_args: Any) -> Any:
    """Of the first rank. This publishes ``server_args`` as the configuration of the process."""
    view, model = resolving_view(server_args), ModelConfig.from_server_args(server_args)
    publish(server_args, role="scheduler", ranks=SpawnRanks(world_rank=0))
    get_context().override("small_pool", max_mamba_cache_size=1)
    install_model_execution_configs(resolve_model_execution_configs({ModelRole.TARGET: model}))
    layers = ModelLayerInfo(
        start_layer=0,
        end_layer=model.num_hidden_layers,
        num_effective_layers=model.num_hidden_layers,
        swa_attention_layer_ids=model.swa_attention_layer_ids,
        full_attention_layer_ids=model.full_attention_layer_ids,
    )
    configurator = upstream.KVCacheConfigurator(
        device="cpu",
        gpu_id=0,
        attn_dp_size=view.attn_dp_size,
        pp_size=1,
        model_config=model,
        server_args=server_args,
        kv_cache_dtype=torch.float8_e4m3fn if view.kv_cache_dtype == "fp8_e4m3" else model.dtype,
        kv_cache_dtype_str=view.kv_cache_dtype,
        model_dtype=model.dtype,
        page_size=view.page_size,
        sliding_window_size=model.sliding_window_size,
        spec_algorithm=SpeculativeAlgorithm.from_string(view.speculative_algorithm),
        is_draft_worker=False,
        post_capture_kv_active=False,
        **({"spec_aux_config": SimpleNamespace(draft_model_config=None)} if is_1_0_1() else {}),
        is_hybrid_swa=model.is_hybrid_swa,
        is_hybrid_swa_compress=model.is_hybrid_swa_compress,
        use_mla_backend=model.attention_arch == AttentionArch.MLA,
        layer_info=layers,
        **dict.fromkeys(("pp_group", "model", "forward_stream", "memory_pool_config", "sampling_params_pool")),
        **dict.fromkeys(("req_to_token_pool", "token_to_kv_pool_allocator")),
    )
    sizes = upstream._PoolSizes(
        max_running_requests=1,
        **dict.fromkeys(("max_total_num_tokens", "full_max_total_num_tokens", "swa_max_total_num_tokens"), _TOKENS),
        c4_max_total_num_tokens=_TOKENS // 4,
        c128_max_total_num_tokens=_TOKENS // 128,
        c4_state_pool_size=_TOKENS // 4,
        c128_state_pool_size=_TOKENS,
        c4_state_dtype=torch.float32,
        c128_state_dtype=torch.float32,
    )
    with patch.object(upstream.MHATokenToKVPool, "_init_kv_copy_and_warmup"):  # it launches a kernel
        built = configurator._init_pools(sizes=sizes, req_to_token_pool=None, token_to_kv_pool_allocator=None)
    return built.token_to_kv_pool
