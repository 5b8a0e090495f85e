"""Rules for the source and the tests that keep both easy to find and to test."""

from __future__ import annotations

import re
import tomllib
from collections import Counter
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from kevlar_testing.paths import REPOSITORY, TESTS

PACKAGE = REPOSITORY / "python" / "sglang_kevlar"
#: Commands and the client, which are no part of a server.
WITH_THEIR_OWN_CLOCK = {"chaos", "client.py", "ctl", "install_engine", "verify"}
#: Programs that the documentation names.
COMMANDS = {"sim/campaign.py"} | {
    f"conformance/{name}.py" for name in ("families", "kill_busiest", "non_repeatable", "run", "systems", "wait_whole")
}


def files_with(pattern, files):
    return {str(file.relative_to(REPOSITORY)) for file in files if re.search(pattern, file.read_text(), re.MULTILINE)}


def test_the_server_reads_one_clock():
    files = [file for file in PACKAGE.rglob("*.py") if file.relative_to(PACKAGE).parts[0] not in WITH_THEIR_OWN_CLOCK]
    other_clocks = r"\btime\.(monotonic|perf_counter)\b|^\s*from (time|sglang_kevlar\.core\.clock) import"
    assert files_with(other_clocks, files) == {"python/sglang_kevlar/core/clock.py"}


def test_no_file_imports_a_test_file():
    assert not files_with(r"^\s*(from|import) (test_\w+|conftest)\b", TESTS.rglob("*.py"))


def test_shared_code_is_in_kevlar_testing():
    paths = (file.relative_to(TESTS) for file in TESTS.rglob("*.py"))
    others = {
        str(path)
        for path in paths
        if not path.name.startswith(("test_", "conftest"))
        and not {"kevlar_testing", "programs", "tier_samples"} & set(path.parts)
    }
    assert others == COMMANDS


def test_the_dev_extra_brings_every_pinned_test_tool():
    extras = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    pending, seen = [(line, "") for line in extras["dev"]], set()
    while pending:
        line, extra = pending.pop()
        requirement = Requirement(line)
        if requirement.marker and not requirement.marker.evaluate({"extra": extra}):
            continue
        name = canonicalize_name(requirement.name)
        if name == "sglang-kevlar":
            pending += [(line, "") for extra in requirement.extras for line in extras[extra]]
            continue
        for extra in {"", *requirement.extras} - {extra for other, extra in seen if other == name}:
            seen.add((name, extra))
            pending += [(line, extra) for found in metadata.distributions(name=name) for line in found.requires or ()]
    lines = (REPOSITORY / "scripts/requirements-dev.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    pinned = {canonicalize_name(pin.name) for pin in pins if not pin.marker or pin.marker.evaluate()}
    assert pinned - {name for name, _ in seen} == set()


def test_no_two_test_files_have_the_same_name():
    """Pytest imports them by name, and fails only in a run that collects both."""
    names = Counter(file.name for file in TESTS.rglob("test_*.py"))
    assert [name for name, count in names.items() if count > 1] == []
