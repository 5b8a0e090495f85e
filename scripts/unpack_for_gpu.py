#!/usr/bin/env python3
"""Unpack the bundle of `scripts/pack_for_gpu.py`, which copies this script beside the pieces.

    python3 unpack.py [FOLDER]        default: /tmp/kevlar-gpu

Pieces may arrive one by one. Each run stores the pieces that are present. Once all have arrived, it makes a virtual
environment of the bundle, and of those packages of the running Python that the bundle leaves to the machine.
"""

from __future__ import annotations

import hashlib
import io
import json
import lzma
import shutil
import subprocess
import sys
import sysconfig
import venv
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from pathlib import Path

ENVIRONMENT = """\
# Source this in the checkout.
export KEVLAR_VENV="{folder}/venv" KEVLAR_TEST_MODELS="{folder}/models" PYTHONPATH="$PWD/python"
export PATH="{folder}/venv/bin:$PATH"
"""
#: Without bytecode, each of a server's processes would compile these at the same time.
LARGE_PACKAGES = ["torch", "sglang", "transformers", "triton", "openai"]


def extract(pieces: list[Path], chunk_bytes: list[int], folder: Path) -> None:
    data = io.BytesIO(b"".join(piece.read_bytes() for piece in pieces))
    with subprocess.Popen(["tar", "--no-same-owner", "-xC", folder], stdin=subprocess.PIPE) as tar:
        assert tar.stdin is not None
        with ThreadPoolExecutor() as threads:
            tar.stdin.writelines(threads.map(lzma.decompress, map(data.read, chunk_bytes)))
    if tar.returncode:
        sys.exit(f"the bundle cannot be unpacked into {folder}")


def link_packages(names: list[str], site: Path) -> None:
    """Link the running Python's packages into ``site``, where PyTorch looks for CUDA's libraries beside itself."""
    for package in (package for name in names for package in metadata.distributions(name=name)):
        files = [file for file in package.files or () if file.parts[0] != ".."]
        # CUDA's packages share the folder "nvidia" with the bundle's NCCL.
        for top in {Path(*file.parts[: 2 if file.parts[0] == "nvidia" else 1]) for file in files}:
            if not (site / top).exists():
                (site / top).symlink_to(str(package.locate_file(top)))


def make_environment(folder: Path, of_the_machine: list[str]) -> None:
    site, environment = folder / "site", folder / "venv"
    venv.create(environment, symlinks=True)
    own_site = Path(sysconfig.get_path("purelib", "venv", {"base": environment}))
    own_site.rmdir()
    own_site.symlink_to(site)
    link_packages(of_the_machine, site)
    packages = [site / name for name in LARGE_PACKAGES]
    subprocess.run([sys.executable, "-m", "compileall", "-qq", "-j0", *packages], capture_output=True)
    (folder / "environment").write_text(ENVIRONMENT.format(folder=folder))


def main() -> str | None:
    here = Path(__file__).resolve().parent
    folder = Path(sys.argv[1] if len(sys.argv) > 1 else "/tmp/kevlar-gpu").resolve()
    verified = folder / "pieces"
    verified.mkdir(parents=True, exist_ok=True)
    manifest = json.loads((here / "pieces.json").read_text())
    sums: dict[str, str] = manifest["pieces"]
    for name, digest in sums.items():
        if (here / name).exists() and hashlib.sha256((here / name).read_bytes()).hexdigest() == digest:
            shutil.copy(here / name, verified / digest)
    if missing := [name for name, digest in sums.items() if not (verified / digest).exists()]:
        return f"{len(sums) - len(missing)} of {len(sums)} pieces are here; missing: {' '.join(missing)}"
    extract([verified / digest for digest in sums.values()], manifest["chunk_bytes"], folder)
    shutil.rmtree(verified)
    make_environment(folder, manifest["of_the_machine"])
    print(f"unpacked; next: . {folder}/environment")
    return None


if __name__ == "__main__":
    sys.exit(main())
