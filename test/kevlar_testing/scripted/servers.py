"""Starts scripted SGLang servers."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import httpx
import psutil

from kevlar_testing.ports import free_port
from kevlar_testing.scripted import downloads
from kevlar_testing.scripted.families import FAMILIES
from kevlar_testing.waiting import eventually

_PROGRAM = Path(__file__).parent.with_name("programs") / "scripted_sglang.py"
_START_TIMEOUT_S = 300


class ScriptedServer:
    def __init__(self, name: str, url: str) -> None:
        self.name, self.family, self.url = name, FAMILIES[name], url
        self._http = httpx.Client(base_url=url, timeout=60)

    def is_ready(self) -> bool:
        with contextlib.suppress(httpx.TransportError):
            return self._http.get("/server_info").is_success
        return False

    def set_script(
        self, outputs: Sequence[str] | Mapping[str, Sequence[str]], tokens_per_event: int = 1, **fields: object
    ) -> None:
        """See `model.Script`."""
        outputs = outputs if isinstance(outputs, Mapping) else {"": outputs}
        script = {"outputs": outputs, "tokens_per_event": tokens_per_event, **fields}
        self._http.put("/script", json=script).raise_for_status()

    def take_log(self) -> list[list[str]]:
        """`model.Script.log` since the last call."""
        return self._http.get("/script").json()


class ScriptedServers:
    """A context manager for the process that imports SGLang once, and forks the servers."""

    def __enter__(self) -> ScriptedServers:
        self._folder = tempfile.TemporaryDirectory(prefix="scripted-")
        self._address, log = f"{self._folder.name}/socket", Path(self._folder.name) / "log"
        environment = {name: value for name, value in os.environ.items() if name != "SGLANG_KEVLAR"}
        # A new interpreter, because transformers looks for Mistral's package when it is imported.
        environment["PYTHONPATH"] = os.pathsep.join(
            [str(_PROGRAM.parents[2]), *os.environ.get("PYTHONPATH", "").split()]
        )
        with log.open("wb") as file:
            self._origin = subprocess.Popen(
                [sys.executable, _PROGRAM, self._address], env=environment, stdout=file, stderr=file
            )
        eventually(lambda: self._origin.poll() is not None or os.path.exists(self._address), _START_TIMEOUT_S)
        assert self._origin.poll() is None, log.read_text()
        return self

    def __exit__(self, *_: object) -> None:
        self._origin.kill()
        self._origin.wait()
        self._folder.cleanup()

    @contextlib.contextmanager
    def serve(self, name: str) -> Iterator[ScriptedServer]:
        if template := FAMILIES[name].template:
            downloads.template(template)
        folder, port = Path(tempfile.mkdtemp(dir=self._folder.name)), free_port()
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(self._address)
            connection.sendall(f"{name} {port} {folder}\n".encode())
            process = psutil.Process(int(connection.recv(16)))
        server = ScriptedServer(name, f"http://127.0.0.1:{port}")
        try:
            eventually(lambda: not process.is_running() or server.is_ready(), _START_TIMEOUT_S)
            assert process.is_running(), (folder / "log").read_text()[-5000:]
            yield server
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
