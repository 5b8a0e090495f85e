"""Compiles two of SGLang's kernels and FlashInfer's sampler for an H100, in the environment that a server has."""

# The order of imports and calls matters here.
# ruff: noqa: E402

import os

from sglang_kevlar.runtime.launcher import engine_environment

engine_environment.prepare([])
print(os.environ["CUDA_HOME"])
os.environ["FLASHINFER_CUDA_ARCH_LIST"] = "9.0a"
from unittest import mock

import torch
from flashinfer.sampling import get_sampling_module
from sglang.kernels.ops.communication import all_reduce
from sglang.kernels.ops.layernorm.norm import _jit_qknorm_module

with mock.patch("torch.cuda.get_device_capability", return_value=(9, 0)):
    print(_jit_qknorm_module(128, torch.bfloat16))
    # This kernel is linked with the driver's library, which cannot be loaded without a GPU.
    try:
        all_reduce._init_ipc_manager()
        print("all kernels are loaded")
    except RuntimeError as error:
        print(str(error).splitlines()[-1])
print("sampler" if get_sampling_module().top_p_sampling_from_probs else "no sampler")
