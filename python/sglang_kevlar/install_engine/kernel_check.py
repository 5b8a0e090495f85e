"""Compiles, links and loads one of SGLang's kernels, so that an installation that cannot fails and not a server."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import nullcontext
from subprocess import CalledProcessError

from sglang_kevlar.config import cuda_toolkit
from sglang_kevlar.install_engine.host import CannotInstallError

#: seconds for that, with SGLang's imports
_LIMIT = 1800.0
#: lines of what the compiler said
_LINES = 15
#: for an installation on a machine without a GPU, whose kernels are compiled again where they are used
_WITHOUT_GPU = (9, 0)


def run() -> None:
    """Raises CannotInstallError."""
    home = cuda_toolkit.home()
    if home is None:
        raise CannotInstallError("pip has not installed nvcc, without which SGLang compiles no kernels")
    try:
        cuda_toolkit.complete(home)
        environment = {**os.environ, **cuda_toolkit.variables(os.environ)}
        command = [sys.executable, "-m", "sglang_kevlar.install_engine.kernel_check"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=_LIMIT)
    except (OSError, subprocess.SubprocessError) as error:
        said = error.stderr if isinstance(error, CalledProcessError) else ""
        raise CannotInstallError(f"the CUDA toolkit in {home} cannot be used: {error}\n{said}".rstrip()) from error
    if done.returncode != 0:
        said = "\n".join(done.stderr.rstrip().splitlines()[-_LINES:])
        raise CannotInstallError(f"SGLang is installed, but cannot compile its kernels:\n{said}")


def _compile() -> bool:
    import torch
    from sglang.kernels.ops.kvcache.kvcache import can_use_store_cache

    from sglang_kevlar.upstream.adapter import flags_api

    if torch.version.cuda is None:
        print(f"PyTorch {torch.__version__} is built for CPUs; do pip's settings name an index of such builds?")
        return False
    with nullcontext() if torch.cuda.is_available() else flags_api.compiling_for(*_WITHOUT_GPU):
        return bool(can_use_store_cache(1024))  # which prints why not


if __name__ == "__main__":
    # Warnings of the compiler's words go there, too.
    sys.stdout = sys.stderr
    sys.exit(0 if _compile() else 1)
