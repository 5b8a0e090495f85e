"""The offline bundle for a GPU machine, split into pieces for a machine with an upload size limit."""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

SCRIPT = Path(__file__).parents[2] / "scripts" / "pack_for_gpu.py"


def pack_script() -> Any:
    spec = importlib.util.spec_from_file_location("pack_for_gpu", SCRIPT)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_packages_that_sglang_checks_at_startup_have_the_required_versions() -> None:
    module = pack_script()
    assert {"flashinfer-python==0.7.7", "sglang==1.0.1"} <= set(newest := module.pins("0.4.12", [], "1.0.1"))
    assert not [pin for pin in newest if pin.startswith(("orjson", "-"))]


def test_pieces_are_unpacked_once_all_have_arrived(tmp_path: Path) -> None:
    module = pack_script()
    packed, there, unpacked = (tmp_path / name for name in ("packed", "there", "unpacked"))
    data = os.urandom(2500)
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "package.py").write_bytes(data)
    packed.mkdir()
    with tarfile.open(packed / "pack.tar.xz", "w:xz", preset=0) as archive:
        archive.add(tmp_path / "site", "site")
    pieces = module.cut(packed / "pack.tar.xz", 1 / 1024)
    assert [piece.stat().st_size for piece in pieces[:2]] == [1 << 10] * 2 and len(pieces) == 3

    def bring(*names: str) -> subprocess.CompletedProcess[str]:
        shutil.rmtree(there, ignore_errors=True)
        there.mkdir()
        for name in (*names, "pieces.json", "unpack.py"):
            shutil.copy(packed / name, there)
        command = [sys.executable, str(there / "unpack.py"), str(unpacked)]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    spoilt = pieces[0].read_bytes()
    pieces[0].write_bytes(spoilt[:-1])
    assert "1 of 3" in bring(pieces[2].name).stderr
    assert f"missing: {pieces[0].name} {pieces[1].name}" in bring(pieces[0].name).stderr
    pieces[0].write_bytes(spoilt)
    assert bring(pieces[0].name).returncode == 1
    assert bring(pieces[1].name).returncode == 0
    assert (unpacked / "site" / "package.py").read_bytes() == data
    assert f'KEVLAR_TEST_MODELS="{unpacked}/models"' in (unpacked / "environment").read_text()
    assert not (unpacked / "pieces").exists()
