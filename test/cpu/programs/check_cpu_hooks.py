"""Registers the CPU hooks twice, and checks that they replaced their targets in SGLang."""

# The order of imports and calls matters here.
# ruff: noqa: E402

from sglang_cpu import torchvision_shim

torchvision_shim.install()
from sglang_cpu.hooks import register_cpu_hooks

register_cpu_hooks()
register_cpu_hooks()
import sglang.srt.layers.sampler as sampler
import sglang.srt.lora.layers as lora_layers

# isort: split
import sglang.srt.batch_invariant_ops as batch_invariant_ops

from sglang_cpu import batch_invariance

assert sampler.murmur_hash32 is batch_invariance.murmur_hash32
assert batch_invariant_ops.enable_batch_invariant_mode is batch_invariance.enable
assert lora_layers.torch.tensor([1], pin_memory=True).pin_memory().tolist() == [1]
from sglang.srt.layers.moe.fused_moe_native import moe_forward_native

assert moe_forward_native.__module__ == "sglang_cpu.expert_parallel"
