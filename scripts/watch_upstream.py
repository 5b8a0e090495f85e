#!/usr/bin/env python3
"""Check the SGLang releases that are newer than the supported ones, and write a report for each. For a scheduled job.

    .venv/bin/python scripts/watch_upstream.py [--reports DIR]    write DIR/VERSION.md; default: build/upstream
    ... --base 1.0.1                                              compare the releases after this one with it

Releases come from pip's configured package index (pip.conf, PIP_INDEX_URL, PIP_FIND_LINKS, proxies).
Exit status: 0 if there is no newer release or nothing changed, 1 if something changed, 2 if the index or a release
could not be read.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))

try:
    from packaging.version import Version

    from check_upstream import PIP_TIMEOUT_S, SUPPORTED, check_release
except ImportError as missing:
    print(f"{missing}: run it with .venv/bin/python, which scripts/setup creates", file=sys.stderr)
    raise SystemExit(2) from None

#: Only the newest releases are checked, so that a job that was off for a year does not download every wheel.
MAX_RELEASES = 5


class PackageIndexError(Exception):
    """The package index could not be queried."""


def releases() -> list[Version]:
    """All final releases that the index has for this Python and platform."""
    command = [sys.executable, "-m", "pip", "index", "versions", "sglang", "--only-binary=:all:"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=PIP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise PackageIndexError(f"the package index did not respond within {PIP_TIMEOUT_S} s") from None
    label = "Available versions: "
    listed = next((line for line in done.stdout.splitlines() if line.startswith(label)), None)
    if done.returncode or listed is None:
        raise PackageIndexError(f"pip could not list the releases of sglang:\n{done.stderr.strip()}")
    return sorted(Version(each) for each in listed.removeprefix(label).split(", "))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--reports",
        type=Path,
        default=Path(__file__).resolve().parents[1] / "build" / "upstream",
        help="the folder for the reports",
    )
    parser.add_argument(
        "--base", choices=SUPPORTED, default=SUPPORTED[-1], help="the supported release to compare with"
    )
    args = parser.parse_args()
    try:
        found = [each for each in releases() if each > Version(args.base)][-MAX_RELEASES:]
    except PackageIndexError as error:
        print(error, file=sys.stderr)
        return 2
    if not found:
        print(f"no release of SGLang is newer than {args.base}")
    args.reports.mkdir(parents=True, exist_ok=True)
    status = 0
    for version in map(str, found):
        try:
            report = check_release(version, args.base)
        except Exception as error:  # any failure leaves this release unchecked
            print(f"SGLang {version} could not be read: {type(error).__name__}: {error}", file=sys.stderr)
            status = 2
            continue
        (args.reports / f"{version}.md").write_text(report.markdown())
        print(f"SGLang {version}: {report.conclusion}")
        if not report.holds:
            status = max(status, 1)
    return status


if __name__ == "__main__":
    raise SystemExit(main())
