"""Lets SGLang serve on a CPU with plain torch, without CUDA and without compiled kernels.

SGLang calls `activate`, and then asks the class in `platform` for devices, KV pools and defaults. `hooks` patches what
that class cannot change in SGLang's modules: start reading there. The other modules have the replacements.
`torchvision_shim` is for every process that imports SGLang.

This package imports nothing of ``sglang_kevlar``. README.md says how to use it alone.
"""

from __future__ import annotations

import os

#: Set to 1 in a process that only imports SGLang, such as a router. The model computation is then not patched.
NO_MODEL = "SGLANG_CPU_NO_MODEL"


def loads_no_model() -> bool:
    return os.environ.get(NO_MODEL) == "1"


def activate() -> str | None:
    """The dotted path of the CPU platform's class, or None if this machine has an accelerator.

    SGLang calls this once in each process (entry point group ``sglang.srt.platforms``). It is also None with
    ``SGLANG_USE_CPU_ENGINE=1``, which asks for SGLang's own CPU engine (``sgl_kernel``).
    """
    import torch

    if os.environ.get("SGLANG_USE_CPU_ENGINE") == "1":
        return None
    if torch.accelerator.is_available() and torch.accelerator.current_accelerator() != torch.device("cpu"):
        return None
    return "sglang_cpu.platform.TorchCpuPlatform"


def register() -> None:
    """Apply the CPU replacements if this machine has no accelerator. A second call does nothing.

    SGLang calls this at the start of each process (entry point group ``sglang.srt.plugins``). The platform's class does
    the same when SGLang imports the model runner. With more than one rank that is too late, because SGLang has set the
    number of threads by then.
    """
    if activate() is not None:
        from sglang_cpu.hooks import register_cpu_hooks

        register_cpu_hooks()
