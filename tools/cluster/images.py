"""An empty image, whose containers run programs from mounted folders of this machine (`shared_folders`).

So pods run a copy of this working tree (`copy_code`), and nothing is built.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
import shutil
import sys
import tarfile
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from services import run

ROOT = Path(__file__).resolve().parents[2]
SANDBOX = "localhost/sandbox:1"
#: Kubernetes takes names without a registry for names of this one.
REGISTRY = "docker.io/library/"
#: the tag and the version of this working tree to which an upgrade goes
NEXT = "next"
#: the tag of the image that stands for the build target of that name
DROP_IN = "drop-in"
#: the tags of an earlier commit's two images
EARLIER, EARLIER_DROP_IN = "earlier", "earlier-drop-in"


def manifest_tag() -> str:
    """Return the image tag that the manifests use."""
    found = re.search(r"image: sglang-kevlar:(\S+)", (ROOT / "docker/kubernetes/frontends.yaml").read_text())
    assert found is not None
    return found[1]


def shared_folders(folder: Path) -> list[Path]:
    """Return the folders of this machine that containers mount at the same paths."""
    found = {Path("/usr"), Path(sys.base_prefix), Path(sys.prefix), folder / "code"}
    return sorted(path for path in found if not any(other in path.parents for other in found))


def copy_code(folder: Path) -> None:
    """Copy the working tree, so that pods that start from now on run the current code."""
    # No container could write what its Python compiles.
    run(sys.executable, "-m", "compileall", "-q", ROOT / "python")
    packages = [file.parent for file in ROOT.glob("python/*/__init__.py")]
    for version in ("now", NEXT):
        for package in packages:
            shutil.copytree(package, folder / "code" / version / package.name, dirs_exist_ok=True)
    shutil.copytree(Path(__file__).with_name("drop_in_image"), folder / "code" / DROP_IN, dirs_exist_ok=True)
    (folder / "code" / NEXT / "sglang_kevlar/version.py").write_text(f'__version__ = "{NEXT}"\n')


def make(folder: Path, tag: str) -> list[Path]:
    """Write archives of the images: of this version, under ``tag``, of the next one, and of the drop-in."""
    folder.mkdir(parents=True, exist_ok=True)
    code = folder / "code"
    return [
        _write(folder / "now.tar", [SANDBOX, f"{REGISTRY}sglang-kevlar:{tag}"], _as_kevlar(code / "now")),
        _write(folder / "next.tar", [f"{REGISTRY}sglang-kevlar:{NEXT}"], _as_kevlar(code / NEXT)),
        _write(folder / "drop-in.tar", [f"{REGISTRY}sglang-kevlar:{DROP_IN}"], _as_drop_in(code, code / "now")),
    ]


def make_earlier(folder: Path, commit: str) -> tuple[Path, list[Path]]:
    """Check a commit out where the containers see it. Returns that folder, and the archives of its images."""
    code = folder / "code"
    tree, files = code / EARLIER, folder / "earlier-files.tar"
    shutil.rmtree(tree, ignore_errors=True)
    tree.mkdir()
    run("git", "-C", ROOT, "archive", f"--output={files}", commit, "python", "docker")
    run("tar", "-xf", files, "-C", tree)
    run(sys.executable, "-m", "compileall", "-q", tree / "python")
    processes = {EARLIER: _as_kevlar(tree / "python"), EARLIER_DROP_IN: _as_drop_in(code, tree / "python")}
    return tree, [
        _write(folder / f"{tag}.tar", [f"{REGISTRY}sglang-kevlar:{tag}"], each) for tag, each in processes.items()
    ]


class _Process(NamedTuple):
    """How an image starts a container's command."""

    user: str
    home: str
    variables: list[str]


def _as_kevlar(code: Path) -> _Process:
    return _Process("1000:0", "/home/kevlar", [f"PYTHONPATH={code}", "USER=kevlar"])


def _as_drop_in(code: Path, packages: Path) -> _Process:
    return _Process(
        "0", "/root", [f"PYTHONPATH={code / DROP_IN}:{packages}", "USER=root", "SGLANG_KEVLAR_REPLACE=auto"]
    )


def _write(archive: Path, tags: Iterable[str], process: _Process) -> Path:
    layer = _layer()
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {
            # For the sandbox of a pod. Containers have commands of their own.
            "Entrypoint": ["/busybox", "sleep", "infinity"],
            "User": process.user,
            "WorkingDir": process.home,
            "Env": [f"PATH={sys.prefix}/bin:/usr/bin", f"HOME={process.home}", "OMP_NUM_THREADS=1", *process.variables],
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": list(tags), "Layers": ["layer.tar"]}]
    files = {
        "layer.tar": layer,
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }
    with tarfile.open(archive, "w") as tar:
        for name, content in files.items():
            tar.addfile(_entry(name, size=len(content)), io.BytesIO(content))
    return archive


def _layer() -> bytes:
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for name in ("bin", "lib", "lib64", "sbin"):
            tar.addfile(_entry(name, type=tarfile.SYMTYPE, linkname=f"usr/{name}"))
        for name in ("home", "home/kevlar", "tmp"):
            tar.addfile(_entry(name, type=tarfile.DIRTYPE, mode=0o1777))
        tar.add("/etc/ld.so.cache", "etc/ld.so.cache")
        tar.add("/usr/bin/busybox", "busybox")
    return layer.getvalue()


def _entry(name: str, **fields: object) -> tarfile.TarInfo:
    entry = tarfile.TarInfo(name)
    entry.mode = 0o755
    for field, value in fields.items():
        setattr(entry, field, value)
    return entry
