"""`scripts/install_python.py`, with the real py-rattler and the real conda-forge."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kevlar_testing.paths import REPOSITORY

pytestmark = pytest.mark.slow

SCRIPT = REPOSITORY / "scripts/install_python.py"


def install(folder: Path, version: str, **variables: str) -> subprocess.CompletedProcess[str]:
    (scratch := folder / "tmp").mkdir()
    environment = os.environ | variables | {"TMPDIR": str(scratch)}
    command = [sys.executable, SCRIPT, version, folder / "python"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)
    assert not list(scratch.iterdir())
    return done


@pytest.mark.parametrize("version", ["3.13", "3.15"], ids=["setup", "router image"])
def test_the_installed_python_has_headers_pip_and_tls(tmp_path: Path, version: str) -> None:
    done = install(tmp_path, version)
    assert done.returncode == 0, done.stderr
    # The free-threaded build has its headers in a folder such as python3.13t.
    assert (tmp_path / f"python/include/python{version}/Python.h").exists()
    subprocess.run([tmp_path / "python/bin/python3", "-c", "import ctypes, ensurepip, ssl"], check=True, timeout=60)


def test_an_unreachable_package_index_is_named(tmp_path: Path) -> None:
    done = install(tmp_path, "3.13", PIP_NO_INDEX="1", PIP_FIND_LINKS="")
    assert done.returncode == 1 and "error: pip could not install py-rattler" in done.stderr, done.stderr


def test_an_unreachable_conda_forge_is_named(tmp_path: Path) -> None:
    (rattler,) = re.findall(r"py-rattler==[\d.]+", SCRIPT.read_text())
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", tmp_path, rattler]
    subprocess.run(download, check=True, timeout=300)
    with socket.socket() as proxy:
        proxy.bind(("127.0.0.1", 0))  # and never listens
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        proxies = {"HTTPS_PROXY": url, "https_proxy": url, "NO_PROXY": "", "no_proxy": ""}
        done = install(tmp_path, "3.13", PIP_NO_INDEX="1", PIP_FIND_LINKS=str(tmp_path), **proxies)
    assert done.returncode == 1 and "error: could not install Python 3.13 from conda-forge" in done.stderr, done.stderr
    assert "Traceback" not in done.stderr
