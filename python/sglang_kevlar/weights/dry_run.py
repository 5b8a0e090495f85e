"""Says where a restart gets its weights, and names SGLang's faster load, for ``--dry-run``. Imports SGLang."""

from __future__ import annotations

from typing import Any

from sglang.srt.configs.load_config import LoadFormat
from sglang.srt.configs.model_config import ModelConfig

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.runtime.launcher.plugins import ResolvedLaunch
from sglang_kevlar.weights.daemons import support

#: those of SGLang's default loader
_PLAIN_FORMATS = ("auto", "safetensors", "fastsafetensors", "instanttensor", "pt", "npcache", "mistral")


def restart_outlook(plan: LaunchPlan, launch: ResolvedLaunch) -> str:
    """Predicts what `weights.rank.loader.StartWeights` does."""
    view, model = launch.view, ModelConfig.from_server_args(launch.server_args)
    if view.weight_cache_mode == "client" or plan.has_weight_daemons:
        return "A restart maps the weights from SGLang's weight cache daemons. Weight updates are refused"
    is_plain = view.load_format in _PLAIN_FORMATS and view.startup_weight_load_mode != "overlap"
    is_copyable = is_plain and not view.enable_eplb and support.has_plain_quantization(model)
    if is_copyable and plan.shares_weights:
        return "A restart maps the weights from shared memory"
    if is_copyable and plan.keeps_on_device and not plan.reforms and not model.is_fp4_experts:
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
    return f"{restart} {source}. {_faster_load(view, model, launch.asks_for_weight_daemons)}"


def _faster_load(view: Any, model: ModelConfig, is_asked_for: bool) -> str:
    """``is_asked_for``: whether the flags have ``--weight-cache-mode daemon``."""
    no_daemon = ""
    if obstacle := support.unsupported(view, model):
        no_daemon = f"SGLang's weight cache daemons do not support {obstacle}"
    elif not (is_asked_for or support.is_recommended(model)):
        no_daemon = "SGLang's weight cache daemons are untested with this architecture"
    if no_daemon:
        if "presharded" not in {each.value for each in LoadFormat}:
            return no_daemon
        return f"--load-format presharded loads faster, and needs a second copy on disk; {no_daemon}"
    if reason := support.why_not_startable():
        by_hand = "SGLang's weight cache daemons avoid the reload if you start them (--weight-cache-mode client)"
        return f"{by_hand}; --weight-cache-mode daemon has no effect: {reason}" if is_asked_for else by_hand
    return support.ADVICE
