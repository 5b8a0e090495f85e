"""Compiles the simulated device once for each environment, which takes half a minute of processor time."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import importlib.util
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import torch

_SOURCES = Path(__file__).parent / "device"


def why_not() -> str | None:
    """What is missing to compile the simulated device, or None."""
    headers = Path(sysconfig.get_paths()["include"])
    if torch.backends.cuda.is_built():
        return 'this PyTorch has a device "cuda" already; the simulated one needs a build for CPUs'
    if importlib.util.find_spec("triton") is None:
        return "no Triton, which has the headers of CUDA"
    if shutil.which("g++") is None or not (headers / "Python.h").exists():
        return f"no g++, or no Python.h in {headers} (Debian: apt-get install g++ python3-dev)"
    return None


def library() -> Path:
    """The directory of the simulated device. It is compiled once for each environment, and shared by all callers."""
    sources = [Path(__file__), *sorted(_SOURCES.iterdir())]
    digest = hashlib.sha256(b"".join([torch.__version__.encode(), *(source.read_bytes() for source in sources)]))
    folder = Path(sys.prefix, "simulated-gpu")
    folder.mkdir(exist_ok=True)
    finished = folder / digest.hexdigest()[:16]
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not finished.exists():
            for old in folder.glob("*/"):
                shutil.rmtree(old)
            _compile(unfinished := folder / "unfinished")
            unfinished.rename(finished)
    return finished / "device.so"


def _compile(folder: Path) -> None:
    folder.mkdir()
    torch_folder = Path(torch.__file__).parent
    triton = importlib.util.find_spec("triton")
    assert triton is not None and triton.origin is not None
    cuda = Path(triton.origin).parent / "backends/nvidia/include"
    driver = folder / "libcuda.so.1"  # the simulated device and all other libraries load the driver by this name
    _run("gcc", "-shared", "-fPIC", f"-isystem{cuda}", "-Wl,-soname,libcuda.so.1", _SOURCES / "driver.c", "-o", driver)
    includes = torch_folder / "include", cuda, sysconfig.get_paths()["include"]
    libraries = torch_folder / "lib", folder
    _run(
        *("g++", "-std=c++20", "-O1", "-shared", "-fPIC", "-Wno-attributes", *(f"-isystem{path}" for path in includes)),
        *(_SOURCES / "device.cpp", "-o", folder / "device.so", *(f"-L{path}" for path in libraries)),
        *("-ltorch_cpu", "-lc10", "-l:libcuda.so.1", f"-Wl,-rpath,{libraries[0]}:$ORIGIN"),
    )


def _run(*command: str | Path) -> None:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"the simulated device cannot be compiled:\n{done.stderr}")


if __name__ == "__main__" and why_not() is None:
    with contextlib.suppress(RuntimeError):  # the tests that need the device report the error
        library()
