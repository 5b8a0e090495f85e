"""Compiles, links and loads one of SGLang's kernels, so that a broken toolchain fails the installation,
not a server."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import nullcontext
from subprocess import CalledProcessError
from unittest import mock

from sglang_kevlar.config import cuda_toolkit
from sglang_kevlar.install_engine.host import CannotInstallError

#: includes SGLang's imports
_TIMEOUT_S = 1800.0
#: how many lines of the compiler's output an error shows
_LINES = 15
#: the compute capability to compile for on a machine without a GPU; kernels are compiled again where they are used
_DEFAULT_CAPABILITY = (9, 0)


def run() -> None:
    """Raises CannotInstallError."""
    home = cuda_toolkit.home()
    if home is None:
        raise CannotInstallError("pip has not installed nvcc, without which SGLang compiles no kernels")
    try:
        cuda_toolkit.complete(home)
        environment = {**os.environ, **cuda_toolkit.variables(os.environ)}
        command = [sys.executable, "-m", "sglang_kevlar.install_engine.kernel_check"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=_TIMEOUT_S)
    except (OSError, subprocess.SubprocessError) as error:
        output = error.stderr if isinstance(error, CalledProcessError) else ""
        raise CannotInstallError(f"the CUDA toolkit in {home} cannot be used: {error}\n{output}".rstrip()) from error
    if done.returncode != 0:
        output = "\n".join(done.stderr.rstrip().splitlines()[-_LINES:])
        raise CannotInstallError(f"SGLang is installed, but cannot compile its kernels:\n{output}")


def _compile() -> bool:
    import torch
    from sglang.kernels.ops.kvcache.kvcache import can_use_store_cache

    if torch.version.cuda is None:
        print(f"PyTorch {torch.__version__} is built for CPUs; do pip's settings name an index of such builds?")
        return False
    without_gpu = mock.patch("torch.cuda.get_device_capability", return_value=_DEFAULT_CAPABILITY)
    with nullcontext() if torch.cuda.is_available() else without_gpu:
        return bool(can_use_store_cache(1024))  # which prints why not


if __name__ == "__main__":
    # The compiler's warnings go to standard error too.
    sys.stdout = sys.stderr
    sys.exit(0 if _compile() else 1)
