"""Runs the real launchers with the CUDA packages, forked from one process that has imported them.

A pod without a GPU has no driver either. In a pod with mocked GPUs, the real preparation resolves SGLang's flags for
those GPUs, and the replica joins its frontends with the result. Its ranks are stand-ins, which compute on the CPU.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import httpx

from kevlar_testing import warm
from kevlar_testing.cuda_stub.environment import CudaEnvironment

STOP_TIMEOUT_S = 120.0
#: One client for all polls, because each new one loads the system's certificates.
_CLIENT = httpx.Client(timeout=60, limits=httpx.Limits(max_keepalive_connections=0))


class Launch:
    def __init__(self, process: warm.Process, log: Path) -> None:
        self.process, self._log = process, log

    def log_end(self) -> str:
        return f"{self._log.name}:\n{self._log.read_text(errors='replace')[-4000:]}"

    def get(self, url: str, headers: Mapping[str, str] | None = None) -> httpx.Response | None:
        """The response, if it is a success. Fails if the launch has exited."""
        assert self.process.poll() is None, self.log_end()
        with contextlib.suppress(httpx.TransportError):
            if (response := _CLIENT.get(url, headers=headers)).is_success:
                return response
        return None


class Pods:
    def __init__(self, cuda: CudaEnvironment, folder: Path) -> None:
        self._hub = folder / "hub"
        self._variables = {name: value for name, value in cuda.variables.items() if name not in cuda.FOR_THE_STUB}
        self._variables["HF_HUB_CACHE"] = str(self._hub)
        self._origin = warm.origin_of(
            [cuda.python, str(Path(__file__).with_name("programs") / "origin.py")], self._variables
        )

    def put_on_hub(self, model: Path, name: str) -> None:
        """Let the offline cache of the Hugging Face hub have ``model`` under another model's name."""
        cached, commit = self._hub / f"models--{name.replace('/', '--')}", "0" * 40
        shutil.copytree(model, cached / "snapshots" / commit)
        (cached / "refs").mkdir()
        (cached / "refs/main").write_text(commit)

    @contextlib.contextmanager
    def run(self, arguments: Sequence[str], variables: Mapping[str, str], log: Path) -> Iterator[Launch]:
        """``arguments``: of the interpreter, beginning with ``-m``."""
        with log.open("wb") as output:
            environment = {**os.environ, **self._variables, **variables}
            process = self._origin.start([sys.executable, *arguments], output.fileno(), output.fileno(), environment)
        try:
            yield Launch(process, log)
        finally:
            process.terminate()
            try:
                process.wait(STOP_TIMEOUT_S)
            finally:
                process.kill()
