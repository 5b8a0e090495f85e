"""Checks that SGLang asks the CPU platform how to compute latent attention, and passes whole latents."""

# The order of imports and calls matters here.
# ruff: noqa: E402

from sglang_cpu import torchvision_shim

torchvision_shim.install()
from sglang_cpu.hooks import mla_attention, register_cpu_hooks

register_cpu_hooks()
import sglang.srt.models.deepseek_common.attention_backend_handler as handlers
import sglang.srt.models.deepseek_common.utils as utils

handler = handlers.AttentionBackendRegistry.get_handler("torch_native")
assert handler is mla_attention.absorb_always
assert handler(None, None) is handlers.AttnForwardMethod.MLA
# A backend in this list gets the RoPE part as a separate tensor.
assert "torch_native" not in utils.FORWARD_ABSORB_CORE_ATTENTION_BACKENDS
