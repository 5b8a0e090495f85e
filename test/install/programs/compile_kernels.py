"""Compiles two kernels for an H100, in the environment that a server has."""

# The order of imports and calls matters here.
# ruff: noqa: E402

import os

from sglang_kevlar.launcher import engine_environment

engine_environment.prepare([])
print(os.environ["CUDA_HOME"])
import torch
from sglang.kernels.ops.communication import all_reduce
from sglang.kernels.ops.layernorm.norm import _jit_rmsnorm_module

from sglang_kevlar.upstream.adapter import flags_api

with flags_api.compiling_for(9, 0):
    print(_jit_rmsnorm_module(4096, torch.bfloat16))
    # This kernel is linked with the driver's library, which cannot be loaded without a GPU.
    try:
        all_reduce._init_ipc_manager()
        print("all kernels are loaded")
    except RuntimeError as error:
        print(str(error).splitlines()[-1])
