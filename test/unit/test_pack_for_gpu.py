"""The offline bundle for a GPU machine, split into pieces for a machine with an upload size limit."""

from __future__ import annotations

import os
import shutil
import struct
import subprocess
import sys
import tarfile

import pack_for_gpu
from sglang_kevlar.install_engine import pins


def test_the_bundle_has_the_pinned_pytorch_kernels_and_attention_backends():
    packages = pack_for_gpu.divide_pins(pins.default_version(), ["pillow"])
    pinned = {pin.partition("==")[0]: pin for pin in pins.cuda_pins(pins.default_version())}
    needed = ("sglang", "torch", "triton", "sglang-kernel", "sgl-fa3", "flashinfer-python", "nvidia-nccl-cu13")
    assert {pinned[name] for name in needed} <= set(packages.bundled)
    assert {"nvidia-cublas", "pillow"} <= set(packages.of_the_machine)
    assert pinned["pillow"] not in packages.bundled


def fatbin(*entries):
    """``entries``: the kind, the architecture and the code of each."""
    body = b"".join(struct.pack("<H2xIQ12xI", kind, 32, len(code), arch) + code for kind, arch, code in entries)
    return pack_for_gpu.FATBIN_MAGIC + struct.pack("<HHQ", 1, 16, len(body)) + body


def test_only_machine_code_that_the_gpu_cannot_run_is_left_out():
    ptx, cubin = 1, pack_for_gpu.MACHINE_CODE
    library = b"host code" + fatbin((cubin, 75, b"turing"), (cubin, 80, b"a100"), (ptx, 75, b"ptx"))
    library += bytes(8) + fatbin((cubin, 89, b"ada"), (cubin, 90, b"hopper"))
    units = list(pack_for_gpu.fatbins(library, slice(0, len(library))))

    def left_out(arch):
        return [library[each.where] for cubins in units for each in pack_for_gpu.never_loaded(cubins, arch)]

    assert left_out(90) == [b"turing", b"a100", b"ada"]
    assert left_out(86) == [b"turing", b"ada", b"hopper"]


def test_pieces_become_an_environment_once_all_have_arrived(tmp_path, monkeypatch):
    packed, there, unpacked = (tmp_path / name for name in ("packed", "there", "unpacked"))
    data = os.urandom(2200).hex()
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "package.py").write_text(f"import iniconfig; print('{data}')")
    packed.mkdir()
    with tarfile.open(tmp_path / "pack.tar", "w") as archive:
        archive.add(tmp_path / "site", "site")
    monkeypatch.setattr(pack_for_gpu, "CHUNK_BYTES", 4096)
    chunks = pack_for_gpu.compress(tmp_path / "pack.tar")
    piece_bytes = sum(map(len, chunks)) // 3 + 1
    pieces = pack_for_gpu.write_pieces(chunks, ["iniconfig", "not-installed"], piece_bytes, packed)
    assert len(chunks) > 1 and len(pieces) == 3

    def bring(*names):
        shutil.rmtree(there, ignore_errors=True)
        there.mkdir()
        for name in (*names, "pieces.json", "unpack.py"):
            shutil.copy(packed / name, there)
        command = [sys.executable, str(there / "unpack.py"), str(unpacked)]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    whole = pieces[0].read_bytes()
    pieces[0].write_bytes(whole[:-1])
    assert "1 of 3" in bring(pieces[2].name).stderr
    assert f"missing: {pieces[0].name} {pieces[1].name}" in bring(pieces[0].name).stderr
    pieces[0].write_bytes(whole)
    assert bring(pieces[0].name).returncode == 1
    assert bring(pieces[1].name).returncode == 0
    imports = f'. {unpacked}/environment; echo "$KEVLAR_TEST_MODELS"; python -m package'
    assert subprocess.check_output(["sh", "-c", imports], text=True).split() == [f"{unpacked}/models", data]
    assert not (unpacked / "pieces").exists()
