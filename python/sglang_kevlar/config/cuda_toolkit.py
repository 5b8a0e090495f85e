"""The CUDA toolkit from pip, with which SGLang compiles kernels at their first use.

SGLang expects the layout of NVIDIA's installer. Pip's packages lack a few of its symlinks, and the driver's stub
library. The installer imports this module before any dependency is installed, so it uses only the standard library.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import sysconfig
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

#: where SGLang looks last
_DEFAULT_HOME = "/usr/local/cuda"


def home() -> Path | None:
    """The toolkit of this environment; None if it has no nvcc."""
    packages = importlib.util.find_spec("nvidia")
    folders = [] if packages is None else packages.submodule_search_locations or []
    found = [nvcc for folder in folders for nvcc in Path(folder).glob("cu[0-9]*/bin/nvcc")]
    return found[0].parents[1] if found else None


def complete(toolkit: Path) -> None:
    """Add what pip's packages lack. Raises OSError or CalledProcessError."""
    libraries = toolkit / "lib"
    with suppress(FileExistsError):
        (toolkit / "lib64").symlink_to("lib")
    for library in libraries.glob("*.so.*"):
        with suppress(FileExistsError):
            library.with_name(library.name.partition(".so.")[0] + ".so").symlink_to(library.name)
    stub = libraries / "stubs" / "libcuda.so"
    if not stub.exists():
        stub.parent.mkdir(exist_ok=True)
        _make_stub(stub, (toolkit / "include" / "cuda.h").read_text(encoding="utf-8"))


def _make_stub(library: Path, header: str) -> None:
    """Build a stub library that exports the driver's functions. Programs linked against it load the real driver."""
    # The pattern also matches macros, which does no harm.
    source = "".join(f"void {name}(void) {{}}\n" for name in sorted(set(re.findall(r"\bcu[A-Z]\w*", header))))
    partial = library.with_suffix(f".{os.getpid()}")
    command = ["gcc", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-x", "c", "-", "-o", str(partial)]
    subprocess.run(command, input=source, text=True, check=True, capture_output=True, timeout=60)
    partial.replace(library)


def variables(environment: Mapping[str, str]) -> dict[str, str]:
    """What to add to the environment of a server, so that it finds a compiler for its kernels."""
    added = {}
    scripts, path = sysconfig.get_path("scripts"), environment.get("PATH", os.defpath)
    # SGLang calls ninja by its name, also where this environment is not activated.
    if shutil.which("ninja", path=path) is None and Path(scripts, "ninja").exists():
        added["PATH"] = os.pathsep.join([path, scripts])
    toolkit = home()
    if toolkit is None or environment.get("CUDA_HOME") or environment.get("CUDA_PATH"):
        return added
    # Prefer the machine's own toolkit, which is more complete, unless its major version differs from PyTorch's.
    nvcc = Path(shutil.which("nvcc", path=path) or f"{_DEFAULT_HOME}/bin/nvcc")
    whole = Path(nvcc.parents[1], "lib64", "libcudart.so").exists()
    if not whole or _release(nvcc) != toolkit.name.removeprefix("cu"):
        added["CUDA_HOME"] = str(toolkit)
    return added


def _release(nvcc: Path) -> str | None:
    """The major version of ``nvcc``; None if it cannot be run."""
    try:
        done = subprocess.run([nvcc, "--version"], capture_output=True, text=True, timeout=60)
    except (OSError, subprocess.TimeoutExpired):
        return None
    found = re.search(r"release (\d+)\.", done.stdout)
    return found[1] if found else None
