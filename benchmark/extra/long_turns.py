#!/usr/bin/env python3
"""Measure the longest iterations of the frontend's event loop at the size limits: see benchmark/README.md.

    python benchmark/extra/long_turns.py [--quick] [--model DIR]

Starts a server with mock worker groups (`stand_in`), and reads what `turn_meter` records in its frontend.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import ROOT, Launch, exit_on_sigterm, make_model

#: The timeout of each scenario, in seconds.
TIMEOUT = 1200.0
#: More tokens than a stream reaches during the benchmark.
ENDLESS = 8000


class Scenarios:
    def __init__(self, args: argparse.Namespace, turns: Path) -> None:
        self._args = args
        self._turns = turns
        self._session: aiohttp.ClientSession
        self._url = f"http://127.0.0.1:{args.port}"
        self.rows: list[list[object]] = []
        self._read = 0

    async def run(self) -> None:
        args = self._args
        # A server may close an idle connection just as the client reuses it.
        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        timeout = aiohttp.ClientTimeout(total=None, sock_read=TIMEOUT)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as self._session:
            await self._measure(f"{args.groups} groups join", self._all_ready())
            streams = [asyncio.create_task(self._stream()) for _ in range(args.streams)]
            await self._measure(f"{args.streams:,} streams start", self._running(streams))
            seconds = 1 if args.quick else 20
            await self._measure(f"{args.streams:,} streams run for {seconds} s", asyncio.sleep(seconds))
            for path in ("/kevlar/status", "/kevlar/history", "/metrics", "/v1/models"):
                await self._measure(f"GET {path} under that load", self._get(path))
            await self._measure("a group is drained, and its streams migrate", self._drain(0))
            prompts = ["hello"] * args.answers
            await self._measure(f"/generate with {args.answers:,} prompts", self._post("/generate", text=prompts))
            completion = {"model": "m", "prompt": prompts, "max_tokens": 1}
            await self._measure("/v1/completions with as many prompts", self._post("/v1/completions", **completion))
            several = {"text": "hello", "sampling_params": {"n": args.answers, "max_new_tokens": 1}}
            await self._measure(f"/generate with n of {args.answers:,}", self._post("/generate", **several))
            await self._measure("all streams are aborted", self._abort_all(streams))
            streams = [asyncio.create_task(self._stream()) for _ in range(args.streams)]
            await self._measure("as many streams start again", self._running(streams))
            await self._measure("all clients disconnect", self._leave(streams))

    async def _measure(self, what: str, work: Any) -> None:
        began = time.monotonic()
        async with asyncio.timeout(TIMEOUT):
            await work
        took = time.monotonic() - began
        await asyncio.sleep(0 if self._args.quick else 1)
        turns = [json.loads(line) for line in self._turns.read_text().splitlines()]
        new, self._read = turns[self._read :], len(turns)
        longest = max(new, key=lambda turn: turn["cpu"], default={"cpu": 0.0, "doing": ""})
        self.rows.append([what, f"{1e3 * longest['cpu']:.0f}" if new else "under 50", f"{took:.0f}"])
        print(f"{what}: {self.rows[-1][1]} ms, {took:.0f} s; {longest['doing']}", file=sys.stderr, flush=True)

    async def _get(self, path: str) -> bytes:
        async with self._session.get(self._url + path) as response:
            response.raise_for_status()
            return await response.read()

    async def _post(self, path: str, **body: Any) -> None:
        body = {"sampling_params": {"max_new_tokens": 1}, **body}
        async with self._session.post(self._url + path, json=body) as response:
            answer = await response.read()
            if response.status != 200:
                raise RuntimeError(f"{path}: {response.status}: {answer[:300]!r}")

    async def _status(self) -> Any:
        return json.loads(await self._get("/kevlar/status"))

    async def _all_ready(self) -> None:
        while True:
            try:
                if all(group["state"] == "ready" for group in (await self._status())["groups"]):
                    return
            except aiohttp.ClientError:
                pass
            await asyncio.sleep(1)

    async def _running(self, streams: list[asyncio.Task[None]]) -> None:
        while sum(group["running"] for group in (await self._status())["groups"]) < len(streams):
            for ended in filter(asyncio.Task.done, streams):
                ended.result()
            await asyncio.sleep(2)

    async def _stream(self) -> None:
        body = {"text": "hello", "stream": True, "sampling_params": {"max_new_tokens": ENDLESS, "ignore_eos": True}}
        async with self._session.post(f"{self._url}/generate", json=body) as response:
            if response.status != 200:
                raise RuntimeError(f"a stream failed with {response.status}: {await response.text()}")
            async for _ in response.content:
                pass

    async def _drain(self, group: int) -> None:
        async with self._session.post(f"{self._url}/kevlar/groups/{group}/drain", params={"grace": 0}) as response:
            response.raise_for_status()
        while (await self._status())["groups"][group]["running"]:
            await asyncio.sleep(0.5)

    async def _abort_all(self, streams: list[asyncio.Task[None]]) -> None:
        async with self._session.post(f"{self._url}/abort_request", json={"abort_all": True}) as response:
            response.raise_for_status()
        await asyncio.wait(streams)

    async def _leave(self, streams: list[asyncio.Task[None]]) -> None:
        for stream in streams:
            stream.cancel()
        while any(group["running"] for group in (await self._status())["groups"]):
            await asyncio.sleep(0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--groups", type=int, default=200)
    parser.add_argument("--streams", type=int, default=10_000)
    parser.add_argument("--answers", type=int, default=100_000, help="prompts or samples in one request")
    parser.add_argument("--port", type=int, default=30700)
    args = parse_with_quick(parser, groups=2, streams=20, answers=100)
    exit_on_sigterm()
    machine = report.machine()
    with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
        turns = Path(directory) / "turns"
        turns.touch()
        command = [sys.executable, str(ROOT / "benchmark/stand_in.py"), "--model-path", str(args.model or make_model())]
        command += ["--port", str(args.port), "--device", "cpu", "--dtype", "float32", "--enable-metrics"]
        command += ["--worker-groups", str(args.groups), "--skip-server-warmup"]
        # One token every 10 s per stream is 1,000 tokens per second for the frontend.
        variables = {
            "STAND_IN_TURNS": str(turns),
            "STAND_IN_TOGETHER": "1",
            "STAND_IN_PACE": "1" if args.quick else "10",
        }
        scenarios = Scenarios(args, turns)
        with Launch(command, Path(directory) / "log", variables=variables) as server:
            try:
                asyncio.run(scenarios.run())
            except BaseException:
                print(server._log_end(), file=sys.stderr)
                raise
    print(f"{report.describe(machine)}\n")
    print(report.markdown(["scenario", "longest loop iteration, ms of CPU", "duration, s"], scenarios.rows))


if __name__ == "__main__":
    main()
