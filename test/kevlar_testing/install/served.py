"""Starts a server with an installed command or a program, sends it one request, and stops it."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

import httpx

from kevlar_testing.install.environments import Environment
from kevlar_testing.ports import free_port

START_TIMEOUT = 300.0


def answer_of(environment: Environment, command: list[str], log: Path) -> str:
    """Like `generate_from_process`, for an installed command. The argument PORT is replaced with the port."""

    def start(port: str, output: IO[bytes]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [environment.bin / command[0], *(port if word == "PORT" else word for word in command[1:])],
            env={**environment.variables, "OMP_NUM_THREADS": "1"},
            cwd=environment.bin,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            # A shell makes its background processes ignore Ctrl-C, and their children inherit that.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    return generate_from_process(start, log)


def generate_from_process(start: Callable[[str, IO[bytes]], Any], log: Path, awaited: str = "") -> str:
    """Return the server's completion of a prompt. ``start`` is called with the port and the log file.

    Fail if the server does not serve, prints no example request, or does not exit cleanly on Ctrl-C. ``awaited`` is
    text to wait for in the log before Ctrl-C.
    """
    port = str(free_port())
    url = f"http://127.0.0.1:{port}"
    with log.open("wb") as output:
        process = start(port, output)
        try:
            _wait_healthy(process, url, log)
            asked = {"text": "def main():", "sampling_params": {"temperature": 0, "max_new_tokens": 8}}
            answer = httpx.post(f"{url}/generate", json=asked, timeout=120).raise_for_status().json()
            assert httpx.get(f"{url}/kevlar/status", timeout=30).json()["groups"], "SGLang's own server"
            deadline = time.monotonic() + START_TIMEOUT
            while awaited not in log.read_text() and time.monotonic() < deadline:
                time.sleep(0.1)
            # A terminal sends Ctrl-C to the whole process group.
            os.killpg(process.pid, signal.SIGINT)
            assert process.wait(120) == 0, log.read_text()[-3000:]
        finally:
            if process.poll() is None:
                process.kill()
                process.wait()
    written = log.read_text()
    assert f"\n  curl {url}/v1/chat/completions " in written
    assert "leaked" not in written and "KeyboardInterrupt" not in written, written[-3000:]
    return answer["text"]


def _wait_healthy(process: Any, url: str, log: Path) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while time.monotonic() < deadline and process.poll() is None:
        with contextlib.suppress(httpx.HTTPError):
            if httpx.get(f"{url}/health", timeout=30).status_code == 200:
                return
        time.sleep(0.2)
    raise AssertionError(f"no server:\n{log.read_text()[-3000:]}")
