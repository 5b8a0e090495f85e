"""Says where a restart gets its weights, and names SGLang's faster load, for ``--dry-run``. Imports SGLang."""

from __future__ import annotations

from typing import Any

from sglang.srt.configs.load_config import LoadFormat
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.weight_cache.protocol import is_ipc_quant_supported

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.runtime.launcher.plugins import ResolvedLaunch
from sglang_kevlar.upstream.adapter import flags_api

#: those of SGLang's default loader
_PLAIN_FORMATS = ("auto", "safetensors", "fastsafetensors", "instanttensor", "pt", "npcache", "mistral")


def restart_outlook(plan: LaunchPlan, launch: ResolvedLaunch) -> str:
    """Predicts what `weights.rank.loader.StartWeights` does."""
    view, model = launch.view, ModelConfig.from_server_args(launch.server_args)
    if view.weight_cache_mode == "client":
        return "A restart maps the weights from SGLang's weight cache daemons"
    is_plain = view.load_format in _PLAIN_FORMATS and view.startup_weight_load_mode != "overlap"
    is_copyable = is_plain and not view.enable_eplb and _has_plain_quantization(model)
    if is_copyable and plan.shares_weights:
        return "A restart maps the weights from shared memory"
    if is_copyable and plan.keeps_on_device and not plan.reforms and not flags_api.has_fp4_experts(model):
        return "A restart finds the weights in GPU memory, unless SGLang replaces tensors after loading"
    restart = "A restart"
    if plan.reforms:
        restart = "After a rank's crash, the other ranks and spare ranks keep their weights. A new process"
    if view.load_format == "presharded":
        return f"{restart} loads the presharded weights"
    has_peer = plan.kevlar.worker_groups + plan.spare_ranks > 1 or plan.configuration is not None
    source = "loads the weights again"
    if is_copyable and has_peer:
        source = "copies the weights from a peer if one has them and the files are slow, and else loads them again"
    return f"{restart} {source}. {_faster_load(view, model)}"


def _faster_load(view: Any, model: ModelConfig) -> str:
    obstacles = {
        "a CPU": view.device == "cpu",
        "speculative decoding": view.speculative_algorithm is not None,
        "--enable-eplb": view.enable_eplb,
        "--elastic-ep-backend": view.elastic_ep_backend not in (None, "none"),
        "FP4 experts": flags_api.has_fp4_experts(model),
        f"the quantization {model.quantization}": not _has_plain_quantization(model),
    }
    if (obstacle := next((name for name, holds in obstacles.items() if holds), None)) is None:
        return "SGLang's weight cache daemons (--weight-cache-mode client) avoid the reload"
    no_daemon = f"SGLang's weight cache daemons do not support {obstacle}"
    if "presharded" not in {each.value for each in LoadFormat}:
        return no_daemon
    return f"--load-format presharded loads faster, and needs a second copy on disk; {no_daemon}"


def _has_plain_quantization(model: ModelConfig) -> bool:
    """Whether all state of the model's quantization is in its weight tensors."""
    return bool(is_ipc_quant_supported(model.quantization or "", getattr(model.hf_config, "quantization_config", None)))
