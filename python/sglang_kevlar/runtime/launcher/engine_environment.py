"""Sets the environment variables by which SGLang finds its devices and the compiler for its kernels."""

from __future__ import annotations

import os
from collections.abc import Sequence

import sglang_cpu
from sglang_kevlar.config import cuda_toolkit
from sglang_kevlar.config.given_flags import value


def prepare(upstream_argv: Sequence[str], needs_model: bool = True) -> None:
    """Set them for all processes of a server. Call this before the first process imports torch."""
    os.environ.update(cuda_toolkit.variables(os.environ))
    if not needs_model:
        os.environ[sglang_cpu.NO_MODEL] = "1"
    if value(upstream_argv, "--device") == "cpu":
        # SGLang and the CPU platform ask torch for devices, and ignore this flag.
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
