"""Codex CLI and OpenCode finish a task through a router in relay mode, although the stream of every turn is cut.

The agents are the real ones from npm, in a network namespace that has only loopback. The model is scripted, and
samples its output at random (`kevlar_testing.scripted`).
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kevlar_testing.fakes.router_process import client, router_process
from kevlar_testing.ports import free_port
from kevlar_testing.scripted import downloads
from kevlar_testing.scripted.families import FAMILIES
from kevlar_testing.scripted.model import CUE
from kevlar_testing.scripted.servers import ScriptedServers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("npm"), reason="needs root and npm"),
]

TURNS = 50
#: Codex's idle timeout, and a stall of each resume in the first turn that is longer
IDLE_TIMEOUT_S, STALL_S = 8, 12
_CLONE_NEWNET = 0x40000000


class CuttingProxy:
    """Stands before the worker, and resets each of the agent's own streams after some of its deltas."""

    def __init__(self, worker_port: int) -> None:
        self._worker_port, self._chance = worker_port, random.Random(1)
        #: how many streams the agent has begun, and how many of them were cut
        self.turns = self.cuts = 0
        self._has_stalled = False

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_worker, to_worker = await asyncio.open_connection("127.0.0.1", self._worker_port)
        deltas_left: int | None = None

        async def forward_requests() -> None:
            nonlocal deltas_left
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(head.lower().partition(b"content-length:")[2].partition(b"\r")[0] or 0)
                body = await reader.readexactly(length)
                fields = json.loads(body or "{}")
                is_resume = "input_ids" in fields or fields.get("max_output_tokens") == 3
                deltas_left = None
                if fields.get("stream") and CUE.encode() in body and not is_resume:
                    self.turns += 1
                    deltas_left = self._chance.randint(2, 12 if self.turns == TURNS else 19)
                elif "input_ids" in fields and self.cuts and not self._has_stalled:
                    self._has_stalled = True
                    await asyncio.sleep(STALL_S)
                to_worker.write(head + body)

        requests = asyncio.create_task(forward_requests())
        requests.add_done_callback(lambda task: (task.cancelled() or task.exception(), to_worker.close()))
        with contextlib.suppress(OSError):
            while data := await _line_or_rest(from_worker):
                writer.write(data)
                if deltas_left is not None and (deltas_left := deltas_left - data.count(b'"delta":')) < 0:
                    self.cuts += 1
                    await asyncio.sleep(0.05)  # so that the router forwards what it has
                    break
        requests.cancel()
        writer.transport.abort()


async def _line_or_rest(reader: asyncio.StreamReader) -> bytes:
    """A response that is no stream ends without a line break."""
    first = await reader.read(1)
    buffered = bytes(reader._buffer[:4096])
    return first + await reader.readexactly(buffered.find(b"\n") + 1 or len(buffered))


def script(call: Callable[[str], tuple[str, dict[str, str]]]) -> dict[str, list[str]]:
    """Each turn but the last runs the next step. The agent's latest tool result says which that is."""
    family, words = FAMILIES["qwen3"], [(one, other) for one in "abcd" for other in "wxyz"]
    done = [
        family.output(f"All {one} steps have run now.", f"The {other} task is done, at last.") for one, other in words
    ]
    outputs = {f"ran step {TURNS - 1};": done}
    for step in range(TURNS - 1, 0, -1):
        outputs[f"ran step {step - 1};" if step > 1 else ""] = [
            family.output(f"Plan {one} needs a step.", f"Run {other} now.", [call(f"sh step.sh {step} {one} {other}")])
            for one, other in words
        ]
    return outputs


def codex(url: str, home: Path) -> list[str]:
    provider = f'name="k",base_url="{url}/v1",wire_api="responses",stream_max_retries=0,request_max_retries=0'
    settings = ['model="model"', 'model_provider="kevlar"', 'web_search="disabled"', "analytics.enabled=false"]
    settings.append(f"model_providers.kevlar={{{provider},stream_idle_timeout_ms={IDLE_TIMEOUT_S * 1000}}}")
    options = [word for setting in settings for word in ("-c", setting)]
    return ["codex", "exec", "--skip-git-repo-check", "--ephemeral", "--sandbox", "danger-full-access", *options]


def opencode(url: str, home: Path) -> list[str]:
    provider = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": f"{url}/v1"}, "models": {"model": {}}}
    config = {"provider": {"kevlar": provider}, "autoupdate": False, "share": "disabled", "snapshot": False}
    (home / "opencode.json").write_text(json.dumps(config | {"permission": "allow"}))
    return ["opencode", "run", "--model", "kevlar/model", "--title", "steps"]


#: the command, and the call that runs a shell command
AGENTS = {
    "codex": (codex, lambda command: ("exec_command", {"cmd": command})),
    "opencode": (opencode, lambda command: ("bash", {"command": command, "description": "Runs a step"})),
}


@contextlib.asynccontextmanager
async def router_with_cuts(worker_url: str, folder: Path) -> AsyncIterator[tuple[str, CuttingProxy]]:
    proxy, port = CuttingProxy(int(worker_url.rpartition(":")[2])), free_port()
    command = [sys.executable, "-m", "sglang_kevlar.launch_router", "--router-mode", "relay", "--port", free_port()]
    command += ["--worker-urls", f"http://127.0.0.1:{port}", "--stream-keep-alive", 1]
    listener = await asyncio.start_server(proxy.serve, "127.0.0.1", port)
    with contextlib.closing(listener):
        async with router_process(command, folder) as router, client(router.url) as http:
            await router.until_serving(1)
            while (await http.get("/kevlar/status")).json()["relay_resume"] is None:
                await asyncio.sleep(0.1)
            yield router.url, proxy


async def run_agent(name: str, worker_url: str, commands: Path, home: Path) -> None:
    (home / "step.sh").write_text(f'echo "$1" >> steps.log; echo "ran step $1; {CUE}"\n')
    environment = {"HOME": str(home), "PWD": str(home), "PATH": f"{commands}:/usr/bin:/bin"}
    environment |= {"OPENCODE_DISABLE_MODELS_FETCH": "1", "OPENCODE_DISABLE_DEFAULT_PLUGINS": "1"}
    async with router_with_cuts(worker_url, home) as (url, proxy):
        command = [*AGENTS[name][0](url, home), f"Run all steps. {CUE}"]
        run = {"cwd": home, "env": environment, "stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        done = await asyncio.to_thread(subprocess.run, command, timeout=600, **run)
    assert done.returncode == 0 and "task is done, at last." in done.stdout, done.stdout[-2000:] + done.stderr[-3000:]
    assert (home / "steps.log").read_text().split() == [str(step) for step in range(1, TURNS)]
    # An agent that had retried would have begun more streams.
    assert (proxy.turns, proxy.cuts) == (TURNS, TURNS)


@pytest.mark.parametrize("name", AGENTS)
def test_agent_finishes_with_a_cut_in_every_turn_and_runs_no_call_twice(name, tmp_path, monkeypatch) -> None:
    commands = downloads.agents()
    downloads.template("qwen3"), downloads.base_file("config.json"), downloads.base_file("tokenizer.json")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")

    def with_only_loopback() -> None:
        """The namespace holds for this thread, and for the threads and processes that it starts."""
        assert ctypes.CDLL(None).unshare(_CLONE_NEWNET) == 0
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        with ScriptedServers() as servers, servers.serve("qwen3") as worker:
            worker.set_script(script(AGENTS[name][1]))
            asyncio.run(run_agent(name, worker.url, commands, tmp_path))
            assert {fit for fit, _ in worker.take_log()} <= {"exact", "near"}

    with ThreadPoolExecutor(1) as thread:
        thread.submit(with_only_loopback).result()
