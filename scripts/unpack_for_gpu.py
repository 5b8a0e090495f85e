#!/usr/bin/env python3
"""Unpack the bundle of `scripts/pack_for_gpu.py`, which copies this script beside the pieces.

    python3 unpack.py [FOLDER]        default: /tmp/kevlar-gpu

Pieces may arrive one by one. Each run stores the pieces that are present, and unpacks the bundle once it is complete.
"""

from __future__ import annotations

import hashlib
import io
import json
import shutil
import sys
import tarfile
from pathlib import Path

ENVIRONMENT = """\
export PYTHONPATH="{folder}/site${{PYTHONPATH:+:$PYTHONPATH}}" KEVLAR_TEST_MODELS="{folder}/models"
# That machine's PyTorch may be another one than SGLang pins.
export SGLANG_SKIP_SGL_KERNEL_VERSION_CHECK=1 SGLANG_UNIFIED_RADIX_TREE_CORE_BACKEND=python
"""


class Pieces(io.RawIOBase):
    """Reads several files as one stream."""

    def __init__(self, files: list[Path]) -> None:
        self._left = files
        self._open = io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        while not (count := self._open.readinto(buffer)) and self._left:
            self._open = self._left.pop(0).open("rb")  # type: ignore[assignment]
        return count


def main() -> str | None:
    here = Path(__file__).resolve().parent
    folder = Path(sys.argv[1] if len(sys.argv) > 1 else "/tmp/kevlar-gpu").resolve()
    verified = folder / "pieces"
    verified.mkdir(parents=True, exist_ok=True)
    sums: dict[str, str] = json.loads((here / "pieces.json").read_text())
    missing = []
    for name, digest in sums.items():
        if (here / name).exists():
            shutil.copy(here / name, verified / name)
        if not (verified / name).exists() or hashlib.sha256((verified / name).read_bytes()).hexdigest() != digest:
            missing.append(name)
    if missing:
        return f"{len(sums) - len(missing)} of {len(sums)} pieces are here; missing: {' '.join(missing)}"
    with tarfile.open(fileobj=io.BufferedReader(Pieces([verified / name for name in sums])), mode="r|xz") as packed:
        # Debian's Python 3.11 has no filters yet. The checksums say that the pieces are ours.
        packed.extractall(folder, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    shutil.rmtree(verified)
    (folder / "environment").write_text(ENVIRONMENT.format(folder=folder))
    print(f"unpacked; next: . {folder}/environment")
    return None


if __name__ == "__main__":
    sys.exit(main())
