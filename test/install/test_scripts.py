"""`./scripts/serve` on a machine with a mock GPU, up to the point where packages are downloaded."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kevlar_testing.fakes.fake_gpu import install_fake_gpu
from kevlar_testing.paths import REPOSITORY

pytestmark = pytest.mark.gate


def serve(folder: Path, *flags: str, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "SGLANG_VERSION")}
    environment |= {
        "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}",
        "LD_LIBRARY_PATH": str(folder),
        "KEVLAR_VENV": str(folder / "venv"),
        "PIP_NO_INDEX": "1",  # so that the script stops at the first download
        "PIP_FIND_LINKS": "",
        "TMPDIR": str(folder),
        **variables,
    }
    command = [REPOSITORY / "scripts/serve", *flags]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)


@pytest.mark.skipif(shutil.which("gcc") is None, reason="no gcc")
def test_an_outdated_gpu_driver_causes_no_silent_fallback_to_cpu(tmp_path: Path) -> None:
    install_fake_gpu(tmp_path, cuda=12040)
    done = serve(tmp_path)
    assert done.returncode == 78 and "runs CUDA up to 12.4, and CUDA 13.2 is needed" in done.stderr, done.stderr
    # The script installs for a CPU if a flag or a variable asks for that.
    for flags, variables in ((["--device", "cpu"], {}), ([], {"KEVLAR_DEVICE": "cpu"})):
        done = serve(tmp_path, *flags, **variables)
        assert done.returncode == 1 and "==> SGLang 1.0.2 for cpu" in done.stderr, done.stderr
    assert "KEVLAR_DEVICE gpu: must be" in serve(tmp_path, KEVLAR_DEVICE="gpu").stderr
