#!/usr/bin/env python3
"""Bundle the pinned GPU packages and the test models into one folder, for a GPU machine without a package index.

    python scripts/pack_for_gpu.py [--python 3.12] [--arch 90] [--piece 60]
    on the GPU machine:  python3 build/gpu-pack/unpack.py
                         . /tmp/kevlar-gpu/environment
                         scripts/check_gpu

The bundle has the pinned SGLang, PyTorch, Triton, FlashAttention 3, FlashInfer, NCCL and SGLang's kernels. It leaves
out the code for other GPUs, and packages that only quantized and MoE models of real size need. The GPU machine
provides nvcc, and its Python the packages in `OF_THE_MACHINE`, as an installation of PyTorch for CUDA 13 does.

On a machine with an upload limit, upload the pieces one by one, each with the small files of the folder, and run
`unpack.py` after each. Packing needs binutils, and about ten minutes of CPU time.
"""

from __future__ import annotations

import argparse
import fnmatch
import hashlib
import json
import lzma
import mmap
import os
import re
import shutil
import struct
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from sglang_kevlar.install_engine import pins as engine_pins

ROOT = Path(__file__).resolve().parent.parent
#: CUDA's libraries, and packages whose version matters little
OF_THE_MACHINE = [
    *("cuda-toolkit", "nvidia-cuda-*", "nvidia-cublas", "nvidia-cudnn-cu13", "nvidia-cufft", "nvidia-cufile"),
    *("nvidia-curand", "nvidia-cusolver", "nvidia-cusparse*", "nvidia-nvjitlink", "nvidia-nvtx", "nvidia-nvvm"),
    *("numpy", "scipy", "sympy", "mpmath", "networkx", "setuptools", "ninja", "numba", "llvmlite", "cython", "build"),
    *("matplotlib", "contourpy", "cycler", "fonttools", "kiwisolver", "pandas", "pyarrow", "lxml", "timm", "hf-xet"),
]
UNUSED = [
    *("sgl-deep*", "sgl-flash-mla", "tilelang", "z3-solver", "humming-kernels", "kernels*", "tml-*", "nccl-extensions"),
    *("nvshmem4py-*", "nvidia-mathdx", "nvidia-cutlass-dsl-libs-cu12", "torchcodec", "grpcio*", "anthropic"),
    *("outlines*", "airportsdata", "pycountry", "mistral-common", "datasets", "multiprocess", "modelscope*"),
    *("blobfile", "pycryptodomex", "cryptography", "jedi", "parso"),
]
TESTS = ["pytest", "pytest-timeout", "pluggy", "iniconfig", "hypothesis", "sortedcontainers"]
#: the models that the GPU tests use
MODELS = ["llama", "eagle", "mtp", "vision", "mellum", "qwen3-next", "falcon-h1", "mla-moe"]
#: globs of files and folders, relative to site-packages
LEFT_OUT = [
    *("bin", "torch/test", "torch/bin/protoc*", "zstandard/_cffi*", "cudnn/_cake"),
    *("sglang/multimodal_gen", "sglang/srt/rust_extensions/_server*", "sglang/srt/rust_extensions/_bench*"),
    *("triton/instrumentation", "triton/_C/libproton.so", "triton/backends/amd/lib"),
    *("triton/backends/nvidia/lib/cupti*", "nvidia/nvshmem/lib/nvshmem_*", "nvidia/nvshmem/lib/*_device*"),
    *(f"flashinfer/data/csrc/{kernels}" for kernels in ("cake_*/", "kda", "fused_moe", "gdn", "blackwell*/")),
]
FOR_BLACKWELL = ["sgl_kernel/sm100", "triton/backends/nvidia/bin/ptxas-blackwell"]
WITH_GPU_CODE = ["torch/lib/libtorch_cuda*.so", "nvidia/*/lib/*.so.?", "sgl_fa3/*.so", "sgl_kernel/**/*.so"]
WITH_SYMBOLS = ["triton/_C/libtriton.so", "torch/lib/libtorch_[cp][py]*.so", "nvidia/*/lib/*.so.?", "uvloop/*.so"]
#: The archive is compressed in chunks of this size, so that several cores can pack and unpack it.
CHUNK_BYTES = 16 << 20
FATBIN_MAGIC, MACHINE_CODE = b"\x50\xed\x55\xba", 2


class Cubin(NamedTuple):
    """Machine code for one GPU architecture, within a library."""

    arch: int
    where: slice


class Packages(NamedTuple):
    #: requirements
    bundled: list[str]
    #: names
    of_the_machine: list[str]


def divide_pins(sglang: str, there: list[str]) -> Packages:
    """``there``: more packages that the GPU machine has."""
    packages = Packages([], [])
    for pin in [*engine_pins.cuda_pins(sglang), *(f"{name}=={metadata.version(name)}" for name in TESTS)]:
        name = pin.partition("==")[0]
        if any(fnmatch.fnmatch(name, pattern) for pattern in [*OF_THE_MACHINE, *there]):
            packages.of_the_machine.append(name)
        elif not any(fnmatch.fnmatch(name, pattern) for pattern in UNUSED):
            packages.bundled.append(pin)
    return packages


def install(wanted: list[str], python: str, site: Path) -> None:
    command = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--no-deps", "--link-mode", "copy"]
    command += ["--python-version", python, "--python-platform", "x86_64-manylinux_2_39", "--target", str(site)]
    subprocess.run([*command, *wanted, str(ROOT)], check=True)
    # SGLang finds our plugins through the metadata. The code comes from the checkout.
    remove(site, [package.name for package in (ROOT / "python").glob("sglang_*") if not package.suffix])


def find(site: Path, globs: list[str]) -> list[Path]:
    return [path for glob in globs for path in site.glob(glob)]


def remove(site: Path, globs: list[str]) -> None:
    subprocess.run(["rm", "-rf", *find(site, globs)], check=True)


def fatbins(library: bytes | mmap.mmap, section: slice) -> Iterator[list[Cubin]]:
    """Yield the cubins of each compilation unit in a library's section ``.nv_fatbin``."""
    end = section.start
    while (start := library.find(FATBIN_MAGIC, end, section.stop)) >= 0:
        header_bytes, body_bytes = struct.unpack_from("<6xHQ", library, start)
        entry, end = start + header_bytes, start + header_bytes + body_bytes
        cubins = []
        while entry < end:
            kind, header_bytes, body_bytes, arch = struct.unpack_from("<H2xIQ12xI", library, entry)
            entry += header_bytes + body_bytes
            if kind == MACHINE_CODE:
                cubins.append(Cubin(arch, slice(entry - body_bytes, entry)))
        yield cubins


def never_loaded(cubins: list[Cubin], arch: int) -> list[Cubin]:
    """A GPU runs code of its own generation, up to its own minor version."""
    return [cubin for cubin in cubins if not arch // 10 * 10 <= cubin.arch <= arch]


def blank_other_gpus(path: Path, arch: int) -> None:
    """Overwrite the code for other GPUs with zeros, which compress to nothing."""
    table = subprocess.run(["readelf", "-SW", path], check=True, capture_output=True, text=True).stdout
    rows = re.findall(r"(\S+)\s+PROGBITS\s+\w+\s+(\w+)\s+(\w+)", table)
    sections = {name: slice(int(start, 16), int(start, 16) + int(size, 16)) for name, start, size in rows}
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as library:
        units = fatbins(library, sections.get(".nv_fatbin", slice(0, 0)))
        unused = [cubin.where for cubins in units for cubin in never_loaded(cubins, arch)]
        for_linkers = sections.get("__nv_relfatbin", slice(0, 0))
        for where in [*unused, for_linkers]:
            library[where] = bytes(where.stop - where.start)


def shrink(site: Path, arch: int) -> None:
    remove(site, LEFT_OUT if arch >= 100 else [*LEFT_OUT, *FOR_BLACKWELL])
    for library in find(site, WITH_GPU_CODE):
        blank_other_gpus(library, arch)
    subprocess.run(["strip", "--strip-unneeded", *find(site, WITH_SYMBOLS)], check=True)


def add_models(into: Path) -> None:
    """Generate the bundled models, and the second set of weights for the weight update tests."""
    script = [sys.executable, str(ROOT / "tools" / "tiny_models" / "make_models.py")]
    subprocess.run([*script, str(into), "--kind", *MODELS], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(
        [*script, str(into / "other"), "--kind", "llama", "--seed", "5"], check=True, stdout=subprocess.DEVNULL
    )


def compress(archive: Path) -> list[bytes]:
    with archive.open("rb") as file, ThreadPoolExecutor(os.cpu_count()) as threads:

        def compress_chunk(start: int) -> bytes:
            return lzma.compress(os.pread(file.fileno(), CHUNK_BYTES, start), preset=2)

        return list(threads.map(compress_chunk, range(0, archive.stat().st_size, CHUNK_BYTES)))


def write_pieces(chunks: list[bytes], of_the_machine: list[str], piece_bytes: int | None, folder: Path) -> list[Path]:
    """Write the chunks as pieces of ``piece_bytes``, with their checksums and the script that unpacks them."""
    data = b"".join(chunks)
    size = piece_bytes or len(data)
    pieces = {f"pack.tar.xz.{start // size:03}": data[start : start + size] for start in range(0, len(data), size)}
    for name, piece in pieces.items():
        (folder / name).write_bytes(piece)
    sums = {name: hashlib.sha256(piece).hexdigest() for name, piece in pieces.items()}
    manifest = {"pieces": sums, "chunk_bytes": [*map(len, chunks)], "of_the_machine": of_the_machine}
    (folder / "pieces.json").write_text(json.dumps(manifest))
    shutil.copy(ROOT / "scripts" / "unpack_for_gpu.py", folder / "unpack.py")
    return [folder / name for name in pieces]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--folder", type=Path, default=ROOT / "build" / "gpu-pack", help="deleted and recreated (%(default)s)"
    )
    parser.add_argument("--piece", type=float, metavar="MIB", help="split the bundle into pieces of this size")
    parser.add_argument(
        "--sglang", choices=engine_pins.versions(), default=engine_pins.default_version(), help="default: %(default)s"
    )
    parser.add_argument("--python", default="3.12", help="the GPU machine's Python version")
    parser.add_argument("--arch", type=int, default=90, help="the GPU's compute capability; default: 90, for Hopper")
    parser.add_argument("--there", nargs="+", default=[], metavar="NAME", help="packages already installed there")
    args = parser.parse_args()
    if args.piece is not None and args.piece < 1:
        parser.error("--piece has to be 1 MiB or more")
    shutil.rmtree(args.folder, ignore_errors=True)
    args.folder.mkdir(parents=True)
    packages = divide_pins(args.sglang, args.there)
    with tempfile.TemporaryDirectory() as folder:
        site, models, archive = (Path(folder) / name for name in ("site", "models", "pack.tar"))
        install(packages.bundled, args.python, site)
        shrink(site, args.arch)
        add_models(models)
        with tarfile.open(archive, "w") as packed:
            packed.add(site, "site")
            packed.add(models, "models")
        chunks = compress(archive)
    for piece in write_pieces(chunks, packages.of_the_machine, args.piece and int(args.piece * 2**20), args.folder):
        print(f"{piece}: {piece.stat().st_size / 2**20:.1f} MiB")


if __name__ == "__main__":
    main()
