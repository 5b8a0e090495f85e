#!/usr/bin/env python3
"""Bundle the dependencies of `scripts/check_gpu` into one folder, for a GPU machine without a package index.

    python scripts/pack_for_gpu.py [--python 3.12] [--torch 2.11] [--there NAME...] [--piece 60]
    on the GPU machine:  python3 build/gpu-pack/unpack.py
                         . /tmp/kevlar-gpu/environment
                         scripts/check_gpu

``--piece`` splits the bundle for a machine with an upload limit. Upload the pieces one by one, each with the small
files of the folder, and run `unpack.py` after each. It unpacks the bundle once the last piece has arrived.

The GPU machine needs its own PyTorch with CUDA (which includes Triton and NCCL), and nvcc for SGLang's JIT kernels.
Files for attention backends other than Triton, other GPUs and other models are left out: 110 MB instead of 600 MB.
"""

from __future__ import annotations

import argparse
import fnmatch
import hashlib
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from sglang_kevlar.install_engine import pins as engine_pins

ROOT = Path(__file__).resolve().parent.parent
#: the CPU pins that the GPU machine's own PyTorch provides
OF_TORCH = [
    "torch",
    "torchvision",
    "triton",
    "numpy",
    "setuptools",
    "sympy",
    "mpmath",
    "networkx",
    "jinja2",
    "markupsafe",
    "fsspec",
    "filelock",
]
#: PyTorch -> the release of SGLang's kernels that is built for it (SGLang pins the one for its own PyTorch)
KERNELS = {"2.11": "0.4.5", "2.13": "0.4.7", "2.14": "0.4.10", "2.15": "0.4.12"}
#: the models that the GPU tests use
MODELS = ["llama", "eagle", "mtp", "vision", "mellum", "qwen3-next", "falcon-h1", "mla-moe"]
#: always imported on a CUDA machine, even if unused
OF_CUDA = ["flashinfer-python", "nvidia-ml-py", "ninja"]
TESTS = ["pytest", "pytest-timeout", "pluggy", "iniconfig", "hypothesis", "sortedcontainers"]
LEFT_OUT = [
    "sgl_kernel/flash_ops*",
    "sgl_kernel/flashmla_ops*",
    "sgl_kernel/infllm_ops*",
    "sgl_kernel/sm100/*",
    "sglang/multimodal_gen/*",
    "sglang/srt/rust_extensions/_*.so",
    "flashinfer/data/cutlass/*",
    "flashinfer/data/csrc/*",
    "*/tests/*",
]
PLATFORMS = [f"manylinux_2_{minor}_x86_64" for minor in (39, 35, 34, 31, 28, 27, 24, 17)]
PLATFORMS += ["manylinux2014_x86_64", "manylinux1_x86_64"]


def pins(kernels: str, there: list[str], sglang: str | None) -> list[str]:
    """Return the requirements to bundle: the pins of the CPU test environment, plus the packages for CUDA."""
    version = sglang or engine_pins.default_version()
    cpu = engine_pins.cpu_pins(version)
    lines = [*cpu.with_dependencies, *cpu.alone]
    cuda = [line for line in engine_pins.cuda_pins(version) if line.partition("==")[0] in OF_CUDA]
    wanted = {line.partition("==")[0]: line for line in [*lines, *cuda, f"sglang-kernel=={kernels}", *TESTS]}
    return [line for name, line in wanted.items() if name not in (*OF_TORCH, *there)]


def download(wanted: list[str], python: str, into: Path) -> None:
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:", "-d", str(into)]
    command += ["--python-version", python, "--implementation", "cp"]
    for platform in PLATFORMS:
        command += ["--platform", platform]
    subprocess.run([*command, *wanted], check=True)


def own_metadata(into: Path) -> None:
    """Build our wheel for its metadata, through which SGLang finds plugins. The code comes from the checkout."""
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-w", str(into), str(ROOT)]
    subprocess.run(command, check=True)


def contents(wheel: Path) -> Iterator[tuple[str, bytes]]:
    """Yield each file of the wheel with its path in site-packages."""
    own = wheel.name.startswith("sglang_kevlar-")
    with zipfile.ZipFile(wheel) as opened:
        for entry in opened.infolist():
            name = entry.filename
            if entry.is_dir():
                continue
            parts = PurePosixPath(name).parts
            if parts[0].endswith(".data"):
                if parts[1] not in ("purelib", "platlib"):
                    continue
                name = "/".join(parts[2:])
            metadata = PurePosixPath(name).parts[0].endswith(".dist-info")
            if (own and not metadata) or any(fnmatch.fnmatch(name, each) for each in LEFT_OUT):
                continue
            yield name, opened.read(entry)


def add_models(into: Path) -> None:
    """Generate the bundled models, and the second set of weights for the weight update tests."""
    script = [sys.executable, str(ROOT / "tools" / "tiny_models" / "make_models.py")]
    subprocess.run([*script, str(into), "--kind", *MODELS], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(
        [*script, str(into / "other"), "--kind", "llama", "--seed", "5"], check=True, stdout=subprocess.DEVNULL
    )


def cut(archive: Path, piece: float | None) -> list[Path]:
    """Replace the archive with pieces of ``piece`` MiB, their checksums, and the script that unpacks them."""
    size = int(piece * 2**20) if piece else archive.stat().st_size
    pieces = []
    with archive.open("rb") as whole:
        while data := whole.read(size):
            pieces.append(archive.with_name(f"{archive.name}.{len(pieces):03}"))
            pieces[-1].write_bytes(data)
    archive.unlink()
    sums = {piece.name: hashlib.sha256(piece.read_bytes()).hexdigest() for piece in pieces}
    (archive.parent / "pieces.json").write_text(json.dumps(sums, indent=1))
    shutil.copy(ROOT / "scripts" / "unpack_for_gpu.py", archive.parent / "unpack.py")
    return pieces


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--folder", type=Path, default=ROOT / "build" / "gpu-pack", help="deleted and recreated (%(default)s)"
    )
    parser.add_argument("--piece", type=float, metavar="MIB", help="split the bundle into pieces of this size")
    parser.add_argument("--sglang", choices=engine_pins.versions(), help="the SGLang release to bundle")
    parser.add_argument("--python", default="3.12", help="the GPU machine's Python version")
    parser.add_argument("--torch", choices=sorted(KERNELS), default="2.11", help="the GPU machine's PyTorch version")
    parser.add_argument("--there", nargs="+", default=[], metavar="NAME", help="packages already installed there")
    args = parser.parse_args()
    if args.piece is not None and args.piece < 1:
        parser.error("--piece has to be 1 MiB or more")
    shutil.rmtree(args.folder, ignore_errors=True)
    args.folder.mkdir(parents=True)
    archive = args.folder / "pack.tar.xz"
    with tempfile.TemporaryDirectory() as folder:
        wheels = Path(folder) / "wheels"
        download(pins(KERNELS[args.torch], args.there, args.sglang), args.python, wheels)
        own_metadata(wheels)
        site = Path(folder) / "site"
        for wheel in sorted(wheels.glob("*.whl")):
            for name, data in contents(wheel):
                path = site / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(data)
        add_models(Path(folder) / "models")
        with tarfile.open(archive, "w:xz", preset=1) as packed:
            packed.add(site, "site")
            packed.add(Path(folder) / "models", "models")
    for piece in cut(archive, args.piece):
        print(f"{piece}: {piece.stat().st_size / 2**20:.1f} MiB")


if __name__ == "__main__":
    main()
