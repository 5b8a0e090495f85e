"""Processes in a container of one of our images, made by buildah without a daemon (as root, `--isolation chroot`).

Such a container has the image's files, user and environment, and the network and process ids of this host.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from kevlar_testing.paths import REPOSITORY
from sglang_kevlar import __version__

ENVIRONMENT = {**os.environ, "BUILDAH_ISOLATION": "chroot"}


@dataclass(frozen=True)
class Image:
    #: the suffix of its tag, of its Dockerfile and of its build script
    kind: str
    #: the environment variable that names an image to test instead of building one
    variable: str

    @property
    def name(self) -> str:
        return os.environ.get(self.variable, f"localhost/sglang-kevlar:{__version__}-{self.kind}")


CPU, ROUTER = Image("cpu", "KEVLAR_IMAGE"), Image("router", "KEVLAR_ROUTER_IMAGE")


def buildah(*arguments: str, timeout: float = 600) -> str:
    done = subprocess.run(["buildah", *arguments], env=ENVIRONMENT, capture_output=True, text=True, timeout=timeout)
    if done.returncode != 0:
        raise RuntimeError(f"buildah {' '.join(arguments)}: {done.stderr[-2000:]}")
    return done.stdout.strip()


def provide(image: Image = CPU) -> str | None:
    """Build the image unless it is newer than its sources, or its variable names one. Return a skip reason or None."""
    if os.geteuid() != 0 or shutil.which("buildah") is None:
        return "needs root and buildah (Debian: apt-get install buildah)"
    if image.variable in os.environ or _is_up_to_date(image):
        return None
    if "DEBOOTSTRAP" not in os.environ:
        (base,) = re.findall(
            r"^ARG BASE=(\S+)$", (REPOSITORY / f"docker/Dockerfile.{image.kind}").read_text(), re.MULTILINE
        )
        try:
            buildah("pull", base)
        except RuntimeError as error:
            return f"cannot pull the base image; docker/README.md says how to build without a registry ({error})"
    command = [REPOSITORY / f"docker/build_{image.kind}.sh", *shlex.split(os.environ.get("KEVLAR_BUILD_ARGS", ""))]
    subprocess.run(command, env={**ENVIRONMENT, "BUILDER": "buildah"}, stdin=subprocess.DEVNULL, check=True)
    return None


def _is_up_to_date(image: Image) -> bool:
    try:
        created = json.loads(buildah("inspect", "--type", "image", image.name))["Docker"]["created"]
    except RuntimeError:
        return False
    sources = [path for folder in ("python", "docker") for path in (REPOSITORY / folder).rglob("*") if path.is_file()]
    changed = max(path.stat().st_mtime for path in sources if path.suffix != ".pyc")
    return datetime.fromisoformat(created).timestamp() > changed


def configuration(image: Image = CPU) -> dict[str, Any]:
    return json.loads(buildah("inspect", "--type", "image", image.name))["Docker"]["config"]


class Container:
    def __init__(self, models: Path, user: str | None, image: Image = CPU) -> None:
        self._options = ["--volume", f"{models}:/models:ro"] + ([] if user is None else ["--user", user])
        self._mark = f"KEVLAR_TEST_IMAGE={os.getpid()}.{time.monotonic_ns()}"
        self.name = buildah("from", "--pull-never", image.name)

    def command(self, command: Sequence[str], **environment: str) -> list[str]:
        variables = [f"{name}={value}" for name, value in environment.items()]
        options = [option for variable in (self._mark, *variables) for option in ("--env", variable)]
        return ["buildah", "run", *self._options, *options, self.name, "--", *command]

    def run(self, *command: str, timeout: float = 120, **environment: str) -> subprocess.CompletedProcess[str]:
        line = self.command(command, **environment)
        return subprocess.run(line, env=ENVIRONMENT, capture_output=True, text=True, timeout=timeout)

    def start(self, log: Path, *command: str, **environment: str) -> subprocess.Popen[bytes]:
        with log.open("wb") as output:
            line = self.command(command, **environment)
            return subprocess.Popen(line, env=ENVIRONMENT, stdout=output, stderr=output, start_new_session=True)

    def pids(self) -> list[int]:
        """Return the pids of all processes in the container."""
        found = []
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if self._mark.encode() in Path(f"/proc/{name}/environ").read_bytes().split(b"\0"):
                    found.append(int(name))
        return found

    def remove(self) -> None:
        self.end()
        buildah("rm", self.name)

    def end(self) -> None:
        """Stop the container. SIGKILL alone would also kill the process that cleans up this host's shared memory."""
        for sig, spared, patience in (
            (signal.SIGTERM, (), 20),
            (signal.SIGKILL, (b"launcher.janitor", b"resource_tracker"), 15),
            (signal.SIGKILL, (), 15),
        ):
            for pid in self.pids():
                with contextlib.suppress(OSError):
                    command = Path(f"/proc/{pid}/cmdline").read_bytes()
                    if not any(name in command for name in spared):
                        os.kill(pid, sig)
            deadline = time.monotonic() + patience
            while self.pids() and time.monotonic() < deadline:
                time.sleep(0.1)
