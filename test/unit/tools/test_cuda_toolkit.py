"""How a server finds the CUDA compiler for its kernels: the system toolkit, or the toolkit from pip packages."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from sglang_kevlar.config import cuda_toolkit as toolkit

HEADER = """\
#define cuMemAlloc cuMemAlloc_v2
CUresult CUDAAPI cuInit(unsigned int Flags);
CUresult CUDAAPI cuMemAlloc(CUdeviceptr *dptr, size_t bytesize);
"""


def nvcc(file: Path, release: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"#!/bin/sh\necho 'Cuda compilation tools, release {release}, V{release}.88'\n")
    file.chmod(0o755)


@pytest.fixture
def of_pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A toolkit as pip's packages lay it out."""
    found = tmp_path / "site/nvidia/cu13"
    nvcc(found / "bin/nvcc", "13.0")
    (found / "lib").mkdir()
    (found / "lib/libcudart.so.13").write_bytes(b"")
    (found / "include").mkdir()
    (found / "include/cuda.h").write_text(HEADER)
    monkeypatch.setattr(sys, "path", [str(tmp_path / "site")])
    for name in [name for name in sys.modules if name.partition(".")[0] == "nvidia"]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr(toolkit, "_DEFAULT_HOME", str(tmp_path / "usual"))
    return found


def test_an_environment_without_nvcc_has_no_toolkit(of_pip: Path) -> None:
    assert toolkit.home() == of_pip
    (of_pip / "bin/nvcc").unlink()
    assert toolkit.home() is None


@pytest.mark.skipif(shutil.which("gcc") is None, reason="no gcc")
def test_completed_pip_toolkit_has_libcudart_and_a_linkable_libcuda_stub(of_pip: Path) -> None:
    for _ in range(2):
        toolkit.complete(of_pip)
    assert os.readlink(of_pip / "lib64/libcudart.so") == "libcudart.so.13"
    program = "int cuInit(unsigned), cuMemAlloc_v2(void); int main() { return cuInit(0) + cuMemAlloc_v2(); }"
    command = ["gcc", "-x", "c", "-", f"-L{of_pip}/lib64/stubs", "-lcuda", "-o", str(of_pip / "linked")]
    subprocess.run(command, input=program, text=True, check=True, timeout=60)
    # At run time the program loads the driver's own library.
    assert b"libcuda.so.1\0" in (of_pip / "linked").read_bytes()


def test_the_system_toolkit_is_preferred_if_its_release_matches(of_pip: Path, tmp_path: Path) -> None:
    environment = {"PATH": str(tmp_path / "own/bin")}
    ours = {"CUDA_HOME": str(of_pip)}
    assert toolkit.variables(environment) == ours
    nvcc(tmp_path / "own/bin/nvcc", "13.2")
    assert toolkit.variables(environment) == ours, "it has no libraries to link with"
    (tmp_path / "own/lib64").mkdir()
    (tmp_path / "own/lib64/libcudart.so").write_bytes(b"")
    assert toolkit.variables(environment) == {}
    nvcc(tmp_path / "own/bin/nvcc", "12.4")
    assert toolkit.variables(environment) == ours
    for name in ("CUDA_HOME", "CUDA_PATH"):
        assert toolkit.variables({**environment, name: "/chosen"}) == {}


def test_ninja_is_found_where_the_environment_is_not_activated(
    of_pip: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sysconfig, "get_path", lambda _name: str(tmp_path / "bin"))
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/ninja").write_text("#!/bin/sh\n")
    (tmp_path / "bin/ninja").chmod(0o755)
    found = toolkit.variables({"PATH": "/nowhere", "CUDA_HOME": "/chosen"})
    assert found == {"PATH": f"/nowhere{os.pathsep}{tmp_path / 'bin'}"}
    assert toolkit.variables({**found, "CUDA_HOME": "/chosen"}) == {}
