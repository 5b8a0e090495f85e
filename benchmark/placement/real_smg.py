#!/usr/bin/env python3
"""Check the baseline for smg against the real smg, which makes each choice inside the simulation.

    python benchmark/placement/real_smg.py FOLDER_OF_TRACES --only "20 agents"

smg gets each request as text, with one character for each block. Its workers are mocks, which keep a request open until
the simulated engine has finished it. smg polls their load by the real clock, so both sides run without that poll.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import queue
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import ROUTER_PYTHON, parse_with_quick
from placement.baselines import Smg
from placement.engine import Engine, Job
from placement.replay import Result, replay
from placement.run import SEEDS, settings_for
from placement.settings import Setting

TIMEOUT_S = 60
#: The characters from here on are all valid.
FIRST_CHARACTER = 0x10000
_MODEL = {"model_path": "model", "served_model_name": "model", "is_generation": True}


class MockWorker(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, replica: int, arrivals: queue.Queue[tuple[int, threading.Event]]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.replica = replica
        self.arrivals = arrivals
        threading.Thread(target=self.serve_forever, daemon=True).start()


class _Handler(BaseHTTPRequestHandler):
    server: MockWorker

    def do_GET(self) -> None:
        self._reply({**_MODEL, "data": [{"id": "model", "object": "model", "owned_by": "sglang"}]})

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.arrivals.put((self.server.replica, has_ended := threading.Event()))
        has_ended.wait()
        self._reply({"text": "", "meta_info": {}})

    def _reply(self, fields: dict[str, Any]) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body := json.dumps(fields).encode())))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None: ...


class UnpolledSmg(Smg):
    def _poll(self) -> None: ...


class RealSmg(UnpolledSmg):
    def __init__(self, port: int, arrivals: queue.Queue[Any], agreements: list[bool], chance: Random) -> None:
        """``agreements`` gets, for each choice, whether the baseline could have made it."""
        super().__init__(chance)
        self._port = port
        self._arrivals = arrivals
        self._agreements = agreements
        self._open: dict[Job, tuple[http.client.HTTPConnection, threading.Event]] = {}

    def _pick(self, job: Job, candidates: list[Engine]) -> Engine:
        text = "".join(chr(FIRST_CHARACTER + block) for block in job.row.hash_ids)
        client = http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_S)
        body = json.dumps({"model": "model", "text": text})
        client.request("POST", "/generate", body, {"Content-Type": "application/json"})
        replica, has_ended = self._arrivals.get(timeout=TIMEOUT_S)
        self._open[job] = client, has_ended
        self._agreements.append(self.engines[replica] in candidates)
        return self.engines[replica]

    def on_tokens(self, jobs: list[Job]) -> None:
        super().on_tokens(jobs)
        for job in [job for job in jobs if job.response.done()]:
            client, has_ended = self._open.pop(job)
            has_ended.set()
            client.getresponse().read()
            client.close()


@contextlib.contextmanager
def running_smg(python: str, replicas: int) -> Iterator[tuple[int, queue.Queue[Any]]]:
    """Yields its port, and the queue of the requests that reach its workers."""
    arrivals: queue.Queue[Any] = queue.Queue()
    workers = [MockWorker(replica, arrivals) for replica in range(replicas)]
    port = _free_port()
    command = [python, "-m", "smg.cli", "launch", "--host", "127.0.0.1", "--port", str(port), "--log-level", "error"]
    command += ["--prometheus-port", str(_free_port()), "--disable-worker-overload-protection", "--worker-urls"]
    command += (f"http://127.0.0.1:{each.server_port}" for each in workers)
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        deadline = time.monotonic() + TIMEOUT_S
        while _count_healthy(port) < replicas:
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"smg has not started; is it installed for {python}?")
            time.sleep(0.2)
        yield port, arrivals
    finally:
        process.kill()
        process.wait()
        for worker in workers:
            worker.shutdown()


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def _count_healthy(port: int) -> int:
    with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as client:
        client.request("GET", "/workers")
        return sum(worker["is_healthy"] for worker in json.load(client.getresponse())["workers"])
    return 0


def compare(setting: Setting, traces: Path, seeds: Sequence[int], python: str) -> list[str]:
    agreements: list[bool] = []
    real, baseline = [], []
    for seed in seeds:
        rows = setting.rows(traces, seed)
        baseline.append(Result.of(replay(rows, UnpolledSmg, setting.deployment, seed)))
        with running_smg(python, len(setting.deployment.gpus)) as (port, arrivals):
            real.append(Result.of(replay(rows, partial(RealSmg, port, arrivals, agreements), setting.deployment, seed)))
    ttfts = (f"{statistics.fmean(result.ttft_s for result in results):.3f}" for results in (real, baseline))
    return [f"{100 * statistics.fmean(agreements):.1f} % of {len(agreements)}", *ttfts]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", nargs="?", type=Path, help="the folder with the public traces")
    parser.add_argument("--only", nargs="+", default=["20 agents"], metavar="NAME", help="the names of settings")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS, metavar="N")
    parser.add_argument("--router", default=str(ROUTER_PYTHON), metavar="PYTHON", help="has smg")
    args = parse_with_quick(parser, only=["forking sub-agents"], seeds=[1])
    known = settings_for(args.traces, [], [])
    steady = {name: setting for name, setting in known.items() if setting.deployment.is_steady}
    if unknown := [name for name in args.only if name not in steady]:
        parser.error(f"{unknown[0]!r} is not one of: {'; '.join(steady)}")
    lines = [[name, *compare(steady[name], args.traces, args.seeds, args.router)] for name in args.only]
    print(report.markdown(["setting", "choices that agree", "mean TTFT with smg, s", "with the baseline, s"], lines))


if __name__ == "__main__":
    main()
