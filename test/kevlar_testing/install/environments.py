"""Virtual environments with the wheel installed, as a user has them: nothing in them comes from the working tree.

Only slow tests download the engine. PyTorch alone is 200 MB, so most other tests reuse the packages of the
environment that they run in: they install the wheel with ``--no-deps``, and links or a ``.pth`` file provide the rest.
"""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import distribution, distributions
from pathlib import Path

from packaging.requirements import Requirement

from kevlar_testing.paths import REPOSITORY


class Environment:
    """A virtual environment, with a helper to run its commands."""

    def __init__(self, path: Path, *options: str, python: str = sys.executable) -> None:
        subprocess.run([python, "-m", "venv", *options, str(path)], check=True, timeout=300)
        self.bin = path / "bin"
        (self.packages,) = path.glob("lib/python*/site-packages")
        #: without the test's own PYTHONPATH, which points to the working tree
        self.variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    def run(self, command: str, *arguments: str, timeout: float = 120) -> subprocess.CompletedProcess[str]:
        """Run a command of the environment outside of the working tree."""
        return subprocess.run(
            [self.bin / command, *arguments],
            env=self.variables,
            cwd=self.bin,
            capture_output=True,
            text=True,
            timeout=timeout,
        )


def build_wheel(folder: Path) -> Path:
    """Build from a copy of the sources, so that the working tree stays clean and the wheel has no stale files."""
    source = folder / "source"
    files = subprocess.run(
        ["git", "ls-files", "-z", "--", "pyproject.toml", "LICENSE", "README.md", "python"],
        cwd=REPOSITORY,
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    ).stdout
    for name in filter(None, files.split("\0")):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes((REPOSITORY / name).read_bytes())
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "-w", str(folder)]
    subprocess.run([*command, str(source)], check=True, timeout=300)
    return next(folder.glob("*.whl"))


def _pip_install(environment: Environment, *arguments: str) -> None:
    """Install with the pip of the test environment."""
    command = [sys.executable, "-m", "pip", "--python", str(environment.bin / "python"), "install", "--quiet"]
    subprocess.run([*command, *arguments], env=environment.variables, check=True, timeout=600)


def install_alone(environment: Environment, *packages: str) -> None:
    """Install the packages without their dependencies."""
    # A test imports only a few of thousands of modules, and Python compiles those on import.
    _pip_install(environment, "--no-compile", "--no-deps", *packages)


def install_with_dependencies(environment: Environment, wheel: Path, constraints: Path) -> None:
    """Install as a user's `pip install` does: download the dependencies and compile the modules."""
    _pip_install(environment, "--compile", "--constraint", str(constraints), str(wheel))


def install_wheel(environment: Environment, wheel: Path) -> None:
    install_alone(environment, "--no-index", str(wheel))


def share_all_packages(environment: Environment) -> None:
    """Make all packages of the test environment importable. Packages installed in ``environment`` take precedence.

    Call this after all installations, because pip would also see the shared packages.
    """
    (environment.packages / "lent.pth").write_text(f"{Path(str(distribution('torch').locate_file('')))}\n")


def link_declared_dependencies(environment: Environment) -> None:
    """Link only the wheel's declared dependencies, direct and transitive, from the test environment."""
    wanted, done = ["sglang-kevlar"], set()
    while wanted:
        name = wanted.pop()
        if name in done:
            continue
        done.add(name)
        # The tests' own environment may have been installed with other dependencies.
        found = next(distributions(name=name, path=[str(environment.packages), *sys.path]))
        for requirement in map(Requirement, found.requires or []):
            if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
                wanted.append(requirement.name)
        if name != "sglang-kevlar":
            for top in {file.parts[0] for file in found.files or []} - {"..", "__pycache__"}:
                link = environment.packages / top
                if not link.exists():
                    link.symlink_to(Path(str(found.locate_file(top))))
