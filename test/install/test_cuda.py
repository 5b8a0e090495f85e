"""A GPU installation on a machine without the CUDA toolkit: the pip packages suffice to compile SGLang's kernels.

The machine needs no GPU. If it has a toolkit, the test hides the toolkit from the commands, which needs root.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from kevlar_testing.install.environments import Environment
from kevlar_testing.install.served import answer_of
from sglang_kevlar.upstream import releases

PROGRAMS = Path(__file__).with_name("programs")
#: A script that hides the given files and folders from the command after "--".
HIDE = """
empty=$1; shift
while [ "$1" != -- ]; do
    if [ -d "$1" ]; then mount --bind "$empty" "$1"; else mount --bind /dev/null "$1"; fi
    shift
done
shift
exec "$@"
"""
COMPILE = PROGRAMS / "compile_kernels.py"


def toolkits() -> list[str]:
    """Return each nvcc and ninja on the PATH, and the default CUDA folder."""
    folders = os.environ["PATH"].split(os.pathsep)
    found = [shutil.which(name, path=folder) for folder in folders for name in ("nvcc", "ninja")]
    usual = Path("/usr/local/cuda").resolve()
    return [*dict.fromkeys(filter(None, found)), *([str(usual)] if usual.exists() else [])]


class WithoutToolkit(Environment):
    """A virtual environment whose commands cannot see the machine's CUDA toolkit."""

    def __init__(self, path: Path, caches: Path) -> None:
        super().__init__(path)
        self.variables = {
            name: value for name, value in self.variables.items() if name not in ("CUDA_HOME", "CUDA_PATH")
        }
        # Start with empty caches, as on a fresh machine: no kernels from an earlier run.
        self.variables["SGLANG_JIT_CACHE_DIR"] = self.variables["FLASHINFER_WORKSPACE_BASE"] = str(caches)

    def run(self, command: str, *arguments: str, timeout: float = 120) -> subprocess.CompletedProcess[str]:
        hide: list[str] = []
        if hidden := toolkits():
            (self.bin.parent / "empty").mkdir(exist_ok=True)
            hide = ["unshare", "--mount", "sh", "-ec", HIDE, "sh", str(self.bin.parent / "empty"), *hidden, "--"]
        return subprocess.run(
            [*hide, str(self.bin / command), *arguments],
            env=self.variables,
            cwd=self.bin,
            capture_output=True,
            text=True,
            timeout=timeout,
        )


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.skipif(bool(toolkits()) and os.geteuid() != 0, reason="only root can hide this machine's CUDA toolkit")
def test_kernels_compile_with_pip_packages_alone(wheel: Path, models: Path, tmp_path: Path) -> None:
    """Needs 16 GB of disk, including 4 GB of downloads unless pip has cached them."""
    environment = WithoutToolkit(tmp_path / "venv", tmp_path / "kernels")
    try:
        assert environment.run("pip", "install", str(wheel), timeout=900).returncode == 0
        flags = ["--device", "cuda", "--sglang", releases.tested_version()]
        installed = environment.run("sglang-kevlar", "install-engine", *flags, timeout=5400)
        missing = re.search(r"the package index has no (\S+)", installed.stderr)
        # A missing pin that SGLang does not require is our mistake, and fails the test.
        if missing and f"sglang {releases.tested_version()} depends on {missing[1]}" in installed.stderr:
            pytest.skip(f"SGLang itself requires {missing[1]}, which this package index lacks")
        assert installed.returncode == 0, installed.stderr
        # install-engine has compiled one kernel as a check.
        assert list((tmp_path / "kernels").rglob("*kvcache*.so"))

        compiled = environment.run("python", str(COMPILE), timeout=1800)
        assert compiled.returncode == 0, compiled.stderr[-3000:]
        home, module, linked, sampler = compiled.stdout.splitlines()
        assert home == str(environment.packages / "nvidia/cu13") and "Module" in module
        assert linked == "all kernels are loaded" or "libcuda.so.1: cannot open shared object file" in linked
        assert sampler == "sampler"

        # This environment also serves without a GPU.
        command = ["sglang-kevlar", "serve", str(models / "llama-f32"), "--dtype", "float32", "--device", "cpu"]
        assert answer_of(environment, [*command, "--worker-groups", "1", "--port", "PORT"], tmp_path / "log")
    finally:
        shutil.rmtree(tmp_path / "venv", ignore_errors=True)
