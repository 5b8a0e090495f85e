"""Install the test environment with uv, which needs a fifth of pip's CPU time and downloads packages in parallel.

    PYTHONPATH=python python scripts/install_by_uv.py SGLANG_VERSION

Installs the packages of `sglang-kevlar install-engine --device cpu`, the test tools, and this checkout into the running
Python's environment, which must contain uv. pip's settings decide where packages come from. A pip setting that this
script cannot translate for uv is an error.
"""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from pathlib import Path

from sglang_kevlar.install_engine import pins, torchvision_hook

ROOT = Path(__file__).parents[1]
#: pip setting -> the uv option that takes its value
SOURCES = {"index-url": "--default-index", "find-links": "--find-links"}
#: pip settings that do not affect pinned packages. Extra indexes are ignored too: uv would take a package from any of
#: them without comparing its files. If a package exists only on an extra index, uv fails.
WITHOUT_EFFECT = {
    "extra-index-url",
    *("cache-dir", "compile", "constraint", "default-timeout", "disable-pip-version-check", "no-cache-dir", "no-input"),
    *("progress-bar", "quiet", "require-virtualenv", "retries", "root-user-action", "timeout"),
}


def settings_of_pip() -> dict[str, str]:
    command = [sys.executable, "-m", "pip", "config", "list"]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    found = {}
    # Later sections override earlier ones.
    for section in ("global.", "install.", ":env:."):
        for name, _, value in (line.removeprefix(section).partition("=") for line in lines if line.startswith(section)):
            found[name] = str(ast.literal_eval(value))
    return found


def main(version: str) -> None:
    settings = settings_of_pip()
    environment = os.environ | {"VIRTUAL_ENV": sys.prefix}
    if certificate := settings.pop("cert", None):
        environment["SSL_CERT_FILE"] = certificate
    sources = [f"{option}={value}" for name, option in SOURCES.items() for value in settings.pop(name, "").split()]
    if unknown := settings.keys() - WITHOUT_EFFECT:
        sys.exit(f"these pip settings cannot be translated for uv: {', '.join(sorted(unknown))}")

    def install(*arguments: str) -> None:
        command = [f"{sys.prefix}/bin/uv", "pip", "install", "--quiet", *sources, *arguments]
        if status := subprocess.run(command, env=environment).returncode:
            sys.exit(status)

    cpu = pins.cpu_pins(version)
    install("--no-deps", *cpu.with_dependencies, *cpu.alone, "-r", str(ROOT / "scripts/requirements-dev.txt"))
    install(*cpu.with_dependencies)  # adds unpinned dependencies that other Python versions need
    torchvision_hook.write()
    install("--no-deps", "--no-build-isolation", "--editable", str(ROOT))


if __name__ == "__main__":
    main(*sys.argv[1:])
