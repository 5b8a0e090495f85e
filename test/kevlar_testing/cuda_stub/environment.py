"""A virtual environment with the packages that users install for a GPU. It takes 10 GB, and is kept between runs."""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import subprocess
import sys
from pathlib import Path

from kevlar_testing.paths import REPOSITORY
from sglang_kevlar.install_engine import pins

#: in uv's error, the package whose version is not in the index
_MISSING = re.compile(r"Because (?:there is no version of |there are no versions of |only )?([\w-]+)")
_FUNCTION = re.compile(r"\bcu[A-Z]\w+")


class CudaEnvironment:
    #: those of `variables` that a host without a GPU lacks
    FOR_THE_STUB = ("LD_LIBRARY_PATH", "SGLANG_SKIP_SGL_KERNEL_VERSION_CHECK")

    def __init__(self) -> None:
        wanted = pins.cuda_pins(pins.default_version())
        self.folder = Path(sys.prefix) / f"cuda-{hashlib.sha256(str(wanted).encode()).hexdigest()[:8]}"
        self.folder.mkdir(exist_ok=True)
        note = self.folder / "substitutes.txt"
        with open(self.folder / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not note.exists():
                note.write_text("; ".join(self._install(wanted)))
            self._build_driver()
        #: the pins that the package index lacks, and what was done instead
        self.substitutes = note.read_text()

    def _install(self, wanted: list[str]) -> list[str]:
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", self.folder], check=True)
        uv = [f"{sys.prefix}/bin/uv", "pip", "install", "--no-deps", "--python", f"{self.folder}/bin/python"]
        by_name, substitutes = {pin.partition("==")[0]: pin for pin in wanted}, {}
        while (done := subprocess.run([*uv, *by_name.values()], capture_output=True, text=True)).returncode:
            found = _MISSING.search(" ".join(done.stderr.split()))
            name = found[1] if found else ""
            assert name in by_name, done.stderr
            if "==" in (pin := by_name.pop(name)):
                by_name[name], substitutes[name] = pin.replace("==", "<"), f"{pin} is replaced by the nearest version"
            else:
                substitutes[name] = f"{name} is left out"
        subprocess.run([*uv, "--editable", REPOSITORY], check=True, capture_output=True)
        return list(substitutes.values())

    def _build_driver(self) -> None:
        """Libraries that link to the driver need all its functions. Those that the stub lacks return an error."""
        source = Path(__file__).with_name("driver.c").read_text()
        header = next(self.folder.glob("lib/*/site-packages/nvidia/*/include/cuda.h")).read_text()
        for name in sorted(set(_FUNCTION.findall(header)) - set(_FUNCTION.findall(source))):
            source += f"int {name}(void) {{ return unavailable(); }}\n"
        built = self.folder / "libcuda.new"
        subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", built], input=source, text=True, check=True)
        built.replace(self.folder / "libcuda.so.1")  # another test may have the old file open

    @property
    def python(self) -> str:
        return f"{self.folder}/bin/python"

    @property
    def variables(self) -> dict[str, str]:
        return {
            "LD_LIBRARY_PATH": str(self.folder),
            "PATH": f"{self.folder}/bin:{os.environ['PATH']}",
            "PYTHONPATH": f"{REPOSITORY / 'python'}:{REPOSITORY / 'test'}",
            "HOME": str(self.folder),
            "HF_HUB_OFFLINE": "1",
            "SGLANG_KEVLAR": "1",
            "SGLANG_SKIP_SGL_KERNEL_VERSION_CHECK": "1",
            "OMP_NUM_THREADS": "1",
            "JE_ARROW_MALLOC_CONF": "background_thread:false",
        }

    def run(self, program: Path, *arguments: str, timeout: float = 3600) -> subprocess.CompletedProcess[str]:
        command = [self.python, str(program), *arguments]
        return subprocess.run(command, env=self.variables, capture_output=True, text=True, timeout=timeout)
