"""The server overrides uvicorn's internals, so pyproject.toml allows no minor release newer than the pinned ones."""

from __future__ import annotations

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.version import Version

from sglang_kevlar.install_engine import pins

REPOSITORY = Path(__file__).parents[3]


def allowed() -> SpecifierSet:
    declared = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["dependencies"]
    return next(each.specifier for each in map(Requirement, declared) if each.name == "uvicorn")


def pinned() -> set[Version]:
    """The uvicorn releases that are installed with any supported SGLang release, on CPUs and GPUs."""
    return {
        Version(pin.removeprefix("uvicorn=="))
        for sglang in pins.versions()
        for pin in (*pins.cpu_pins(sglang).with_dependencies, *pins.cuda_pins(sglang))
        if pin.startswith("uvicorn==")
    }


def test_every_pinned_uvicorn_is_within_the_bounds() -> None:
    assert set(allowed().filter(pinned())) == pinned()


def test_the_minor_release_after_the_newest_pin_is_excluded() -> None:
    newest = max(pinned())
    assert f"{newest.major}.{newest.minor + 1}.0" not in allowed()
