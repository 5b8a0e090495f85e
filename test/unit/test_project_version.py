"""version.py is the single source of the version; only generated image tags repeat it."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from project_version import IMAGE_TAG, MANIFESTS, ROOT, VERSION_FILE, read_version, set_version
from sglang_kevlar import __version__
from sglang_kevlar.install_engine import pins

#: Recordings show the version that was recorded, pins are the versions of other packages, and the chart has its own.
UNRELATED = (":!test/kevlar_testing/scripted/downloads.py", ":!docs/img", ":!*requirements*.txt", ":!*/Chart.yaml")
CHANGELOG = "docs/reference/changelog.md"


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for name in (
        VERSION_FILE,
        *MANIFESTS,
        "scripts/project_version.py",
        "docker/build_cpu.sh",
        "docker/build_image.sh",
        "docker/Dockerfile.cpu",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    return tmp_path


def files_with(pattern: str, *excluded: str) -> list[str]:
    """A file is listed once for each line that matches."""
    command = ["git", "grep", "-IE", pattern, "--", *UNRELATED, *excluded]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60)
    return sorted(line.partition(":")[0] for line in found.stdout.splitlines())


def contents(root: Path) -> dict[str, str]:
    return {name: (root / name).read_text() for name in (VERSION_FILE, *MANIFESTS)}


@pytest.mark.parametrize("name", MANIFESTS)
def test_image_tag_is_the_current_version(name: str) -> None:
    tags = set(IMAGE_TAG.findall((ROOT / name).read_text()))
    assert tags == {__version__}, f"run scripts/project_version.py --set {__version__}"


def test_no_other_file_repeats_the_version() -> None:
    # Any numbered tag counts, so that a tag of an earlier release is found too.
    assert files_with("sglang-kevlar(:|, newTag: )[0-9]") == sorted(MANIFESTS)
    # A page may say which version has made a change, or was measured. The test cluster names a version of CNI.
    found = files_with(rf"(^|[^0-9.]){re.escape(__version__)}($|[^0-9])", ":!*.md", ":!tools/cluster/nodes.py")
    assert found == sorted([VERSION_FILE, *MANIFESTS])


def test_the_upgrade_notes_begin_with_the_current_version() -> None:
    assert re.findall(r"^## (.+)", (ROOT / CHANGELOG).read_text(), re.MULTILINE)[0] == __version__


def test_set_changes_the_version_everywhere_and_nothing_else(checkout: Path) -> None:
    command = [sys.executable, str(checkout / "scripts/project_version.py"), "--set", "98.7.6rc1"]
    assert subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout == "98.7.6rc1\n"
    assert contents(checkout) == {name: text.replace(__version__, "98.7.6rc1") for name, text in contents(ROOT).items()}


@pytest.mark.parametrize("version", ["", "latest", "1.2", "v1.2.3", "1.2.3+local", "1.2.3\n"])
def test_an_invalid_version_changes_no_file(checkout: Path, version: str) -> None:
    with pytest.raises(ValueError, match="is not a version"):
        set_version(version, checkout)
    assert contents(checkout) == contents(ROOT)


def test_a_manifest_without_a_tag_changes_no_file(checkout: Path) -> None:
    (checkout / MANIFESTS[-1]).write_text("image: sglang-kevlar\n")
    with pytest.raises(ValueError, match=MANIFESTS[-1]):
        set_version("98.7.6", checkout)
    assert read_version(checkout) == __version__


def test_build_cpu_tags_and_labels_the_image_with_the_version(checkout: Path) -> None:
    set_version("98.7.6", checkout)
    environment = {"PATH": os.environ["PATH"], "BUILDER": "echo"}
    build = subprocess.run(
        [checkout / "docker/build_cpu.sh"], env=environment, capture_output=True, text=True, check=True, timeout=60
    )
    assert " --build-arg KEVLAR_VERSION=98.7.6 " in build.stdout
    assert f" --tag sglang-kevlar:{read_version(checkout)}-cpu " in build.stdout
    for name in ("Dockerfile", "Dockerfile.cpu", "Dockerfile.router"):
        dockerfile = (ROOT / "docker" / name).read_text()
        assert "\nARG KEVLAR_VERSION" in dockerfile and 'image.version="${KEVLAR_VERSION}"' in dockerfile


@pytest.mark.parametrize("release", pins.versions())
def test_build_cpu_tags_the_image_with_the_release_line(checkout: Path, release: str) -> None:
    environment = {"PATH": os.environ["PATH"], "BUILDER": "echo", "SGLANG_VERSION": release}
    build = subprocess.run(
        [checkout / "docker/build_cpu.sh"], env=environment, capture_output=True, text=True, check=True, timeout=60
    )
    assert f" --build-arg UPSTREAM={release} " in build.stdout
    suffixes = [f"{line_suffix(release)}-cpu", *(["-cpu"] if release == pins.default_version() else [])]
    assert re.findall(r"--tag (\S+)", build.stdout) == [f"sglang-kevlar:{__version__}{each}" for each in suffixes]


@pytest.mark.parametrize("name", MANIFESTS)
def test_image_tag_names_the_default_release_line(name: str) -> None:
    suffix = "-router" if name.endswith("/router.yaml") else line_suffix(pins.default_version())  # it has no SGLang
    assert f"{__version__}{suffix}" in (ROOT / name).read_text()


def line_suffix(release: str) -> str:
    return f"-sglang{release.rpartition('.')[0]}"
