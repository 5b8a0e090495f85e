#!/usr/bin/env python3
"""Check our seams (the SGLang internals that we use) and patches against an SGLang release, and list what is new.

    scripts/check_upstream.py 1.0.2               download that wheel (without its dependencies) and check it
    scripts/check_upstream.py --wheel FILE        check this wheel
    scripts/check_upstream.py --installed         check the installed SGLang
    ... --base 1.0.1                              compare with the declarations of another supported version
    ... --markdown FILE                           also write the report as Markdown

Only reads source files, and does not import SGLang. The exit status is 1 if anything changed, or is new and unlisted.
"""

from __future__ import annotations

import argparse
import importlib.util
import subprocess
import sys
import tempfile
import zipfile
from importlib.metadata import version as installed_distribution
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "python"))

from sglang_kevlar.config.support_matrix import fields_of, option
from sglang_kevlar.config.support_table import REFUSED, SERVED
from sglang_kevlar.upstream import patches, state
from sglang_kevlar.upstream.contract import Seam, declarations, judge
from sglang_kevlar.upstream.releases import PATCHES, SUPPORTED, UpstreamMismatchError
from source_tree import SourceTree

#: An unresponsive package index must cause an error instead of a hang.
PIP_TIMEOUT_S = 600


class Section(NamedTuple):
    title: str
    lines: list[str]


class Report(NamedTuple):
    version: str
    base: str
    sections: list[Section]
    #: True if nothing changed. Added and removed flags count as changes, because a maintainer must review them.
    holds: bool

    @property
    def conclusion(self) -> str:
        return "no changes found" if self.holds else f"changes found against {self.base}"

    def text(self) -> str:
        lines = [line for title, found in self.sections for line in (title, *(f"  {each}" for each in found))]
        return "\n".join([*lines, self.conclusion])

    def markdown(self) -> str:
        """Render the report as Markdown."""
        command = f"scripts/check_upstream.py {self.version} --base {self.base}"
        lines = [f"# SGLang {self.version}, read against what is declared for {self.base}", ""]
        lines += [f"`{command}`: {self.conclusion}."]
        for title, found in self.sections:
            lines += ["", f"## {title}", ""] if found else ["", f"## {title}"]
            lines += [
                f"* `{subject}`{colon}{rest}" for subject, colon, rest in (each.partition(": ") for each in found)
            ]
        return "\n".join(lines) + "\n"


def download(version: str, directory: Path) -> Path:
    """Download the wheel of ``version`` from pip's configured package index."""
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-cache-dir", "--only-binary=:all:"]
    subprocess.run([*command, "--dest", str(directory), f"sglang=={version}"], check=True, timeout=PIP_TIMEOUT_S)
    return next(directory.glob("sglang-*.whl"))


def unpack(wheel: Path, directory: Path) -> Path:
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory, [name for name in archive.namelist() if name.endswith(".py")])
    return directory


def check_wheel(wheel: Path, base: str | None) -> Report:
    with tempfile.TemporaryDirectory() as temporary:
        # sglang-VERSION-TAGS.whl
        return compare(unpack(wheel, Path(temporary)), wheel.name.split("-")[1], base)


def check_release(version: str, base: str | None) -> Report:
    with tempfile.TemporaryDirectory() as temporary:
        return check_wheel(download(version, Path(temporary)), base)


def check_installed(base: str | None) -> Report:
    spec = importlib.util.find_spec("sglang")
    if spec is None or spec.origin is None:
        raise SystemExit("SGLang is not installed in this environment; pass a version or --wheel")
    return compare(Path(spec.origin).parents[1], installed_distribution("sglang"), base)


def compare(root: Path, version: str, base: str | None) -> Report:
    """Compare the source in ``root`` (which contains ``sglang/``) with the declarations for release ``base``.

    ``base`` defaults to ``version`` if that is supported, and otherwise to the newest supported release.
    """
    base = base or (version if version in SUPPORTED else SUPPORTED[-1])
    tree = SourceTree(root)
    seams = declarations(base)
    moved = [problem for seam in seams for problem in _problems(seam, tree)]
    broken = {problem.partition(": ")[0] for problem in moved}
    held = sum(seam.target not in broken for seam in seams)

    files = patches.load(patches.default_directory(), base, PATCHES[base])
    stale = [problem for file in files if (problem := _patch_problem(root, file))]

    added = sorted(map(option, tree.server_args_fields - fields_of(base)))
    removed = sorted(fields_of(base) - tree.server_args_fields)
    notable = {row.field for row in REFUSED} | {row.field for row in SERVED}
    gone = [option(name) + (": named in our support matrix" if name in notable else "") for name in removed]
    new = [
        f"{name}: new among the {kind}"
        for kind, names in tree.state().items()
        for name in state.unlisted(kind, names, base)
    ]
    sections = [
        Section(f"Seams: {held} of {len(seams)} hold", moved),
        Section(f"Patched files: {len(files) - len(stale)} of {len(files)} apply", stale),
        Section(f"Flags added: {len(added)}", added),
        Section(f"Flags removed: {len(gone)}", gone),
        Section(
            f"Request fields, attributes of Req, message types and routes without a listed recovery mode: {len(new)}",
            new,
        ),
    ]
    return Report(version, base, sections, holds=not (moved or stale or added or gone or new))


def _problems(seam: Seam, tree: SourceTree) -> list[str]:
    problems = list(judge(seam, tree))
    name = seam.name.rpartition(".")[2]
    if not problems and seam.signature is not None and len(name) > 3 and not tree.is_mentioned_twice(name):
        problems.append(f"{seam.target}: SGLang no longer calls it, so an override would never run")
    return [problem + (f" (optional: {seam.feature})" if seam.feature else "") for problem in problems]


def _patch_problem(root: Path, file: patches.FilePatch) -> str | None:
    source = root / file.path
    try:
        file.apply(source.read_bytes() if source.is_file() else b"")
    except UpstreamMismatchError as mismatch:
        return str(mismatch)
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("version", nargs="?", help="an SGLang version, downloaded with pip")
    what.add_argument("--wheel", type=Path, help="check this SGLang wheel")
    what.add_argument("--installed", action="store_true", help="check the installed SGLang")
    parser.add_argument(
        "--base",
        choices=SUPPORTED,
        help="the supported release to compare with (default: the checked release if supported, else the newest)",
    )
    parser.add_argument("--markdown", type=Path, metavar="FILE", help="also write the report to this file")
    args = parser.parse_args()
    if args.installed:
        found = check_installed(args.base)
    elif args.wheel:
        found = check_wheel(args.wheel, args.base)
    else:
        found = check_release(args.version, args.base)
    print(found.text())
    if args.markdown:
        args.markdown.write_text(found.markdown())
    return 0 if found.holds else 1


if __name__ == "__main__":
    raise SystemExit(main())
