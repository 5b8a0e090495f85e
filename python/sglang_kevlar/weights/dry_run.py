"""Names SGLang's faster way to load a launch's weights, for ``sglang-kevlar serve --dry-run``. Imports SGLang."""

from __future__ import annotations

from sglang.srt.configs.load_config import LoadFormat
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.weight_cache.protocol import is_ipc_quant_supported

from sglang_kevlar.runtime.launcher.plugins import ResolvedLaunch
from sglang_kevlar.upstream.adapter import flags_api


def restart_outlook(launch: ResolvedLaunch) -> str:
    view = launch.view
    if view.weight_cache_mode == "client":
        return "A restart maps the weights from SGLang's weight cache daemons"
    if view.load_format == "presharded":
        return "A restart loads the presharded weights"
    if (obstacle := _why_no_daemon(launch)) is None:
        return (
            "A restart loads the weights again. SGLang's weight cache daemons (--weight-cache-mode client) avoid that"
        )
    if "presharded" not in {each.value for each in LoadFormat}:
        return f"A restart loads the weights again. SGLang's weight cache daemons do not support {obstacle}"
    return (
        "A restart loads the weights again. --load-format presharded shortens that, and needs a second copy on disk; "
        f"SGLang's weight cache daemons do not support {obstacle}"
    )


def _why_no_daemon(launch: ResolvedLaunch) -> str | None:
    view, model = launch.view, ModelConfig.from_server_args(launch.server_args)
    quantized = getattr(model.hf_config, "quantization_config", None)
    obstacles = {
        "a CPU": view.device == "cpu",
        "speculative decoding": view.speculative_algorithm is not None,
        "--enable-eplb": view.enable_eplb,
        "--elastic-ep-backend": view.elastic_ep_backend not in (None, "none"),
        "FP4 experts": flags_api.has_fp4_experts(model),
        f"the quantization {model.quantization}": not is_ipc_quant_supported(model.quantization or "", quantized),
    }
    return next((name for name, holds in obstacles.items() if holds), None)
