"""Judges smaller layouts with SGLang's own checks of flags, and resolves their arguments. SGLang must be loaded."""

from __future__ import annotations

import dataclasses
import inspect
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from sglang_kevlar.config import group_count
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import LaunchPlan, NodeArgs
from sglang_kevlar.config.support_matrix import known_fields
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices.layouts import DIVIDE_TP_SIZE, ModelLimits, flags_for, smaller_layouts
from sglang_kevlar.runtime.launcher.prepare import resolve_again
from sglang_kevlar.upstream import contract

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

#: the layers of each pipeline stage, which hold for one number of stages only
_PARTITION_ENVIRONMENT = "SGLANG_PP_LAYER_PARTITION"
_MAX_REASON_LENGTH = 300


class LayoutCheck:
    def __init__(self, plan: LaunchPlan) -> None:
        """``plan``: the launch's. Raises LaunchRefusedError."""
        assert plan.devices is not None
        self._plan, self._argv = plan, plan.devices.argv
        self._environment = dict(os.environ)
        self._sizes: dict[str, int | None] = {}
        self._configured = self.resolve(plan.layout, plan.node)
        self._sizes = {name: getattr(self._configured, name) for name in DIVIDE_TP_SIZE if name in known_fields()}

    def resolve(self, layout: Layout, node: NodeArgs | None) -> ServerArgs:
        """Leaves the environment variables as this layout needs them. Raises LaunchRefusedError."""
        from sglang.srt.arg_groups.overrides import resolving_view

        os.environ.clear()
        os.environ.update(self._environment)
        if layout.pp_size != self._plan.pp_size:
            os.environ.pop(_PARTITION_ENVIRONMENT, None)
        argv = [*self._argv, *flags_for(layout, self._sizes), *([] if node is None else node.flags())]
        server_args = resolve_again(self._plan.kevlar, argv, node)
        view = resolving_view(server_args)
        if (decided := Layout(view.tp_size, view.pp_size)) != layout:
            raise LaunchRefusedError(f"with these flags, SGLang would run {decided} instead")
        return server_args

    def refusals(self, device_bytes: int) -> Iterator[tuple[Layout, str]]:
        """Each smaller layout, with why it cannot work, or "". ``device_bytes``: the memory of a device, or 0."""
        limits = self._limits(device_bytes)
        for layout in smaller_layouts(self._plan.layout):
            yield layout, limits.refusal(layout) or self._refusal(layout)

    def _refusal(self, layout: Layout) -> str:
        if self._configured.weight_cache_mode != "off":
            return "the weight cache daemons hold the shards of the configured layout"
        try:
            self.resolve(layout, None)
        except LaunchRefusedError as refusal:
            return " ".join(str(refusal).split())[:_MAX_REASON_LENGTH].rstrip(".")
        return ""

    def _limits(self, device_bytes: int) -> ModelLimits:
        from sglang.srt.arg_groups.model_override_base import model_config_of
        from sglang.srt.arg_groups.overrides import resolving_view

        view, model = resolving_view(self._configured), model_config_of(self._configured)
        config = model.hf_config.get_text_config()
        limits = ModelLimits(
            layers=getattr(config, "num_hidden_layers", None) or self._plan.layout.ranks,
            kv_heads=getattr(config, "num_key_value_heads", None) or 1,
            supports_pp=self._plan.pp_size > 1 or _may_support_pp(model),
            attn_dp_size=self._plan.attn_dp_size,
            weight_bytes=group_count.weight_bytes(view, model),
            device_bytes=device_bytes * view.mem_fraction_static,
        )
        # In these cases the weights take less GPU memory than their files suggest, and only a start can tell.
        is_quantized_at_load = view.quantization and getattr(model.hf_config, "quantization_config", None) is None
        if is_quantized_at_load or view.cpu_offload_gb or limits.refusal(self._plan.layout):
            return dataclasses.replace(limits, weight_bytes=0)
        return limits


def _may_support_pp(model_config: Any) -> bool:
    """SGLang asks this only after it has loaded the weights."""
    if not contract.holds_or_warn("pipeline-check"):
        return True
    from sglang.srt.model_loader.utils import get_model_architecture

    try:
        model_class, _ = get_model_architecture(model_config)
    except Exception:  # a model's module may need a GPU at import
        return True
    return "pp_proxy_tensors" in inspect.signature(model_class.forward).parameters
