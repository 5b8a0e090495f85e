#!/usr/bin/env python3
"""Put a router in front of two servers of another SGLang release, and kill one of them mid-stream.

    .venv/bin/python tools/try_release.py 0.5.21             install the release into .venv-try-0.5.21
    ... --into FOLDER                                          or into this folder
    ... --python /opt/sglang/bin/python                        or use an installed SGLang, with its patches
    ... --router-mode relay                                    or token; default: auto
    ... --model-path MODEL [-- flags of SGLang's server]       default: the small built-in model

Both servers run on this host, on a GPU if there is one. Exit status 0: each greedy response matched its baseline. 1:
some differed, which may be a near-tie in half precision. 2: the release could not be installed, or does not start here;
the end of its log is shown. It also lists how the router's responses differ from that release's own (differential.py).
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import differential
from sglang_kevlar.chaos.client import client_session, request_body
from sglang_kevlar.install_engine import host, pins
from sglang_kevlar.runtime.supervisor.free_port import free_port
from sglang_kevlar.verify.launch import Launch, raise_from_signal
from sglang_kevlar.verify.load.streams import Stream

ROOT = Path(__file__).resolve().parents[1]
BUILT_IN = ROOT / "python/sglang_kevlar/demo/model"
REQUESTS, TOKENS = 8, 200
#: seconds for a large model to load, and for an answer
START_TIMEOUT_S, RESPONSE_TIMEOUT_S = 1800, 300
#: How the CPU pins differ for releases that only the router serves. Other releases get the default's pins.
OLD_WORKER_PINS = {
    "0.5.23": ["orjson==3.13.0", "pillow==13.0.0", "xgrammar==0.2.7"],
    "0.5.21": [
        *("orjson==3.13.0", "pillow==13.0.0", "xgrammar==0.2.7"),
        *("compressed-tensors==0.17.0", "tokenizers==0.22.2", "transformers==5.12.1"),
    ],
}


class TrialError(Exception):
    pass


def install(version: str, folder: Path) -> str:
    """Returns the Python that has this release of SGLang."""
    python = str(folder / "bin" / "python")
    if not os.path.exists(python):
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    steps = [[f"sglang=={version}"]]
    if host.device() == "cpu":
        known = version if version in pins.versions() else pins.default_version()
        cpu = pins.cpu_pins(known)
        own = [f"sglang=={version}", *OLD_WORKER_PINS.get(version, ())]
        alone = [pin for pin in cpu.alone if not pin.startswith("sglang==")]
        steps = [cpu.with_dependencies, ["--no-deps", *alone], ["--no-deps", *own]]
    for packages in [*steps, ["--no-deps", str(ROOT)]]:  # ours has the code for a CPU
        if subprocess.run([*pip, *packages]).returncode:
            raise TrialError(f"pip could not install SGLang {version}; its message is above")
    return python


class Running(Launch):
    """A server or a router on a free port."""

    def __init__(self, name: str, command: list[str], folder: str) -> None:
        self.name, port = name, free_port(0, 1)
        self.url = f"http://127.0.0.1:{port}"
        super().__init__([*command, "--port", str(port)], Path(folder, name))

    def wait(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline and self.process.poll() is None:
            try:
                urllib.request.urlopen(f"{self.url}/health", timeout=30).close()
                return
            except OSError:
                time.sleep(0.5)
        raise TrialError(f"the {self.name} does not start here:\n{self._log_end()}")


async def responses(url: str, kill: Running | None = None) -> list[tuple[list[int], float]]:
    """Each greedy response's tokens, and its longest stall in seconds. ``kill`` is killed in mid-stream."""
    streams = [Stream(request_body(f"{number}. Once upon a time", TOKENS)) for number in range(REQUESTS)]
    async with client_session(read_timeout=RESPONSE_TIMEOUT_S) as session:
        running = asyncio.gather(*(each.run(session, url) for each in streams))
        if kill is not None:
            while any(len(each.token_times()) < TOKENS // 4 and not each.error for each in streams):
                await asyncio.sleep(0.01)
            os.killpg(kill.process.pid, signal.SIGKILL)
        await asyncio.wait_for(running, START_TIMEOUT_S)
    if errors := [each.error for each in streams if each.error]:
        raise TrialError(f"a response ended with an error: {errors[0]}")
    return [
        (each.event(-1)["output_ids"], max(b - a for a, b in itertools.pairwise(each.token_times())))
        for each in streams
    ]


def get(url: str) -> Any:
    with urllib.request.urlopen(url, timeout=RESPONSE_TIMEOUT_S) as response:
        return json.load(response)


def try_release(python: str, model: str, flags: list[str], mode: str, ended: ExitStack, folder: str) -> bool:
    module = "sglang.launch_server" if host.device() == "cuda" else "sglang_kevlar.runtime.stock"
    command = [python, "-m", module, "--model-path", model, *flags]
    servers = []
    for place in (1, 2):  # one after the other, because each measures how much memory is free
        server = ended.enter_context(Running(f"server {place}", command, folder))
        server.wait()
        servers.append(server)
    router = [sys.executable, "-m", "sglang_kevlar.launch_router", "--worker-urls", *(one.url for one in servers)]
    front = ended.enter_context(Running("router", [*router, "--router-mode", mode], folder))
    front.wait()
    version = get(f"{servers[0].url}/server_info")["version"]
    baseline, got = asyncio.run(responses(servers[0].url)), asyncio.run(responses(front.url, kill=servers[1]))
    same = sum(one[0] == other[0] for one, other in zip(baseline, got, strict=True))
    migrated = sum(failover["redirected"] for failover in get(f"{front.url}/kevlar/status")["failovers"])
    pause = max(each[1] for each in got)
    print(f"SGLang {version}: {same} of {REQUESTS} responses exact, {migrated} migrated, longest stall {pause:.2f} s")
    if not migrated:
        raise TrialError("the server that was killed had no request")
    # The router has one server left, whose cache both of each comparison find.
    requests = list(differential.catalogue(servers[0].url))
    found = differential.compare(servers[0].url, front.url, requests)
    print(*found, f"{len(found)} of {len(requests)} responses of the router differ from the server's own", sep="\n")
    print(f"requests by mode: {get(f'{front.url}/kevlar/status')['mode']['requests']}")
    return same == REQUESTS


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("version", nargs="?", help="a release on the package index")
    parser.add_argument("--into", type=Path, metavar="FOLDER")
    parser.add_argument("--python", metavar="FILE", help="the Python of an environment with SGLang")
    parser.add_argument("--model-path", default=str(BUILT_IN), metavar="MODEL")
    parser.add_argument("--router-mode", choices=("auto", "relay", "token"), default="auto")
    own = list(itertools.takewhile("--".__ne__, sys.argv[1:]))
    args, flags = parser.parse_args(own), sys.argv[len(own) + 2 :]
    signal.signal(signal.SIGTERM, lambda *_: raise_from_signal(SystemExit(1)))  # so that the servers end
    if (args.version is None) == (args.python is None):
        parser.error("name either a version or --python")
    if args.model_path == str(BUILT_IN) and not flags:
        flags = ["--dtype", "float32", "--max-total-tokens", "16384"]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as ended:
        try:
            python = args.python or install(args.version, args.into or ROOT / f".venv-try-{args.version}")
            return int(not try_release(python, args.model_path, flags, args.router_mode, ended, folder))
        except TrialError as problem:
            print(f"error: {problem}", file=sys.stderr)
            return 2


if __name__ == "__main__":
    sys.exit(main())
