"""The test files that a change touches, for ``scripts/test --changed``."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Collection
from pathlib import Path, PurePosixPath

from kevlar_testing.tiers.features import read_features

#: folder -> how many names below that folder identify a package: ``sglang_kevlar.kv``, or ``kevlar_testing.e2e.server``
_IMPORT_ROOTS = {"python/sglang_kevlar": 1, "python/sglang_cpu": 0, "test/kevlar_testing": 2}


def _git(root: Path, *arguments: str) -> list[str]:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True).stdout.splitlines()


def changed_paths(root: Path, base: str | None) -> set[str]:
    """What differs from the common ancestor with ``base``, whether it is committed, modified or untracked.

    The default base is the upstream branch, or ``HEAD`` on a branch without one.
    """
    if not base:
        try:
            (base,) = _git(root, "rev-parse", "@{upstream}")
        except subprocess.CalledProcessError:
            base = "HEAD"
    differing = _git(root, "diff", "--name-only", "--no-renames", "--merge-base", base)
    return {*differing, *_git(root, "ls-files", "--others", "--exclude-standard")}


def _package_of(path: str) -> str | None:
    for folder, depth in _IMPORT_ROOTS.items():
        if path.startswith(f"{folder}/"):
            return ".".join(PurePosixPath(path).with_suffix("").parts[1 : 2 + depth])
    return None


def _imports(source: str, package: str) -> bool:
    parent, _, name = package.rpartition(".")
    pattern = rf"(from|import) {re.escape(package)}\b|from {re.escape(parent)} import .*\b{name}\b"
    return re.search(pattern, source) is not None


def touched_files(root: Path, changed: Collection[str], files: Collection[str]) -> set[str]:
    """Of ``files``: those that changed, and for each changed package its folder of unit tests, the files that import
    the package, and the kills of its features."""
    touched = set(changed)
    features = read_features(root)
    sources = {file: (root / file).read_text() for file in files}
    for package in set(filter(None, map(_package_of, changed))):
        name = package.removeprefix("sglang_kevlar.")
        touched.update(file for file in files if file.startswith(f"test/unit/{name}/"))
        touched.update(file for file in files if _imports(sources[file], package))
        touched.update(file for feature in features if name in feature.packages for file in feature.files)
    return touched.intersection(files)
