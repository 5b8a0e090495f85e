"""`./scripts/serve` with a mock GPU, up to the point where packages are downloaded, and with mock servers."""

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


#: Stands in for the environment's Python. Its router exits once both siblings run, as if its port were taken.
MOCK_PYTHON = """#!/usr/bin/env bash
cd "$TMPDIR"
case "$*" in
    -c*) printf '%s\\n' --model-path "a model" ;;
    *cluster.keys) echo "key-$$" ;;
    *" serve "*) printf '%s\\n' "$SGLANG_KEVLAR_CLUSTER_KEY" "$@" >"starting.$$"; mv "starting.$$" "sibling.$$"
        exec sleep 600 ;;
    *" router "*) until [ "$(find . -name 'sibling.*' | wc -l)" = 2 ]; do sleep 0.05; done; exit 78 ;;
esac
"""


def test_the_local_fleets_siblings_share_a_key_and_a_model_and_end_with_the_router(tmp_path: Path) -> None:
    scripts = {
        "scripts/serve": (REPOSITORY / "scripts/serve").read_text(),
        "scripts/setup": "#!/bin/sh\n",
        ".venv/bin/python": MOCK_PYTHON,
    }
    for name, text in scripts.items():
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755)
    environment = {"PATH": os.environ["PATH"], "TMPDIR": str(tmp_path)}
    command = [tmp_path / "scripts/serve", "--local-fleet"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 78, done.stderr

    siblings = {file.suffix[1:]: file.read_text().splitlines() for file in tmp_path.glob("sibling.*")}
    (key,) = {words[0] for words in siblings.values()}
    assert key.startswith("key-")
    for pid, words in siblings.items():
        assert "a model" in words
        assert f"pid {pid}," in done.stderr
        assert not Path("/proc", pid).exists()
