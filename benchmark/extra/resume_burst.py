#!/usr/bin/env python3
"""Measure the stalls when a pod with many streams is handed over or killed, behind our router in relay mode.

    python benchmark/extra/resume_burst.py [--quick] [--loads 64x8000 500x100] [--signals SIGTERM SIGKILL]
    python benchmark/extra/resume_burst.py --router-checkout OLD --victim-checkout OLD --survivor-checkout OLD

Sibling pods with a cluster key run a tiny model. One of them has all streams, and gets the signal when each has its
tokens. A stream's stall is its longest gap between two events from then on. The run fails if a stream fails, if its
text changes after the signal, or if the router loses another pod.

Attention is simulated (`sparse_attention`), so a stall has the time of the router and the pods' frontends, and next to
none of a prefill.

A checkout is that of another version. Give one to all three for a comparison, or to some of them for an upgrade.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import httpx
import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from options import parse_with_quick
from servers import ROOT, exit_on_sigterm, make_model
from sglang_kevlar.config import keys
from sglang_kevlar.verify.launch import START_TIMEOUT

# isort: split
from kevlar_testing.carried_streams import CarriedStream
from kevlar_testing.e2e.pod_fleet import RELAY_MODE, PodFleet
from kevlar_testing.e2e.pods import MODEL_NAME, POD_FLAGS, wait_for_siblings
from kevlar_testing.e2e.server import Server
from kevlar_testing.ports import free_port

VICTIM = 0
#: The streams have so many different prompts, and each prompt has one failure-free baseline.
PROMPTS = 4
#: more than the tokens of a prompt
PROMPT_TOKENS = 64
#: the longest wait for a read
READ_TIMEOUT_S = 600
SPARSE_ATTENTION = Path(__file__).resolve().parent / "sparse_attention"


class Pod(NamedTuple):
    """What `PodFleet` needs of a pod."""

    server: Server
    url: str

    def wait_ready(self) -> None:
        self.server.wait_ready()


@dataclass
class Stream:
    request: CarriedStream
    #: each read, with its monotonic time
    reads: list[tuple[float, bytes]] = field(default_factory=list)
    has_failed: bool = False

    async def run(self, session: aiohttp.ClientSession, url: str) -> None:
        try:
            async with session.post(url + self.request.path, json=self.request.body, raise_for_status=True) as response:
                async for data in response.content.iter_any():
                    self.reads.append((time.monotonic(), data))
        except (aiohttp.ClientError, TimeoutError):
            self.has_failed = True
        received = b"".join(data for _, data in self.reads[-3:])
        self.has_failed |= b'"error":' in received or not received.endswith(b"data: [DONE]\n\n")

    def text(self, before: float = np.inf) -> str:
        received = b"".join(data for at, data in self.reads if at < before)
        said = replace(self.request, data=received[: received.rfind(b"\n\n") + 1]).said()[0]
        return said if isinstance(said, str) else said[0]

    def stall_s(self, since: float) -> float:
        """A keep-alive ends no stall."""
        times = [since, *(at for at, data in self.reads if at > since and b"data:" in data)]
        return max((later - earlier for earlier, later in itertools.pairwise(times)), default=0.0)


def stream_of(path: str, number: int, tokens: int) -> Stream:
    """The salt keeps streams with the same prompt from sharing their KV."""
    prompt = f"Tell story number {number % PROMPTS}."
    body: dict[str, Any] = {"stream": True, "cache_salt": f"{number} {tokens}"}
    sampling = {"temperature": 0, "ignore_eos": True}
    if path == "/generate":
        body |= {"text": prompt, "sampling_params": sampling | {"max_new_tokens": tokens}}
    else:
        body |= sampling | {
            "model": MODEL_NAME,
            "messages": [{"role": "user", "content": prompt}],
            "max_tokens": tokens,
        }
    return Stream(CarriedStream(path, body))


def environment_of(checkout: Path | None) -> dict[str, str]:
    return {"PYTHONPATH": f"{SPARSE_ATTENTION}:{(checkout or ROOT).resolve() / 'python'}"}


@contextlib.contextmanager
def running_fleet(args: argparse.Namespace, logs: Path, streams: int, tokens: int) -> Iterator[PodFleet]:
    ports = [free_port() for _ in range(args.pods)]
    shared = {keys.ENVIRONMENT: keys.generate(), "SGLANG_KEVLAR_SIBLINGS": ",".join(f"127.0.0.1:{n}" for n in ports)}
    requests = streams + 2 * PROMPTS
    flags = [*POD_FLAGS, "--device", "cpu", "--next-epoch", "off", "--audit-share", "0", "--reasoning-parser", "qwen3"]
    flags += ["--max-running-requests", str(requests), "--context-length", str(tokens + PROMPT_TOKENS)]
    flags += ["--max-total-tokens", str(requests * (tokens + PROMPT_TOKENS) + 8192)]
    with contextlib.ExitStack() as stack:
        pods: list[Any] = []
        for number, port in enumerate(ports):
            checkout = args.victim_checkout if number == VICTIM else args.survivor_checkout
            options = {"env": shared | environment_of(checkout), "cold": True}
            server = Server(args.model, logs / f"pod{number}.log", *flags, groups=1, port=port, **options)
            stack.callback(server.stop)
            pods.append(Pod(server, server.url))
        wait_for_siblings(pods)
        urls, environment = [pod.url for pod in pods], environment_of(args.router_checkout)
        router = Server(None, logs / "router.log", *RELAY_MODE, behind=urls, env=environment, cold=True)
        fleet = PodFleet(pods, stack.enter_context(router))
        stack.callback(fleet.remove_signalled)
        if args.victim_checkout == args.survivor_checkout:  # versions may differ in the format of their KV
            fleet.wait_for_kv_holders()
        yield fleet


def tell_survivors(fleet: PodFleet, action: str) -> None:
    for group in {*range(len(fleet.pods))} - {VICTIM}:
        httpx.post(f"{fleet.router.url}/kevlar/groups/{group}/{action}", timeout=START_TIMEOUT).raise_for_status()


async def measure(
    fleet: PodFleet, args: argparse.Namespace, count: int, tokens: int, sig: signal.Signals
) -> dict[str, Any]:
    streams = [stream_of(args.path, number, tokens + args.remaining) for number in range(count)]
    baselines = [stream_of(args.path, number, tokens + args.remaining) for number in range(PROMPTS)]
    timeout = aiohttp.ClientTimeout(sock_read=READ_TIMEOUT_S)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=timeout) as session:
        await asyncio.gather(*(each.run(session, fleet.pods[-1].url) for each in baselines))
        tell_survivors(fleet, "drain")
        runs = asyncio.gather(*(each.run(session, fleet.router.url) for each in streams))
        while not all(each.reads or each.has_failed for each in streams):
            await asyncio.sleep(0.05)
        # Not every token has an event. A stream that begins last, and ends at the signal, counts them for all.
        await stream_of(args.path, count, tokens).run(session, fleet.router.url)
        tell_survivors(fleet, "undrain")
        fleet.signal(VICTIM, sig)
        signalled_at = time.monotonic()
        await runs
    complete = [(each, baselines[n % PROMPTS].text()) for n, each in enumerate(streams) if not each.has_failed]
    # Batches round differently, so a long stream may leave its baseline without any fault.
    comparable = [(each, baseline) for each, baseline in complete if baseline.startswith(each.text(signalled_at))]
    failovers = fleet.router.status()["failovers"]
    return {
        "moved": sum(each["redirected"] for each in failovers),
        "failed": count - len(complete),
        "compared": len(comparable),
        "changed": sum(each.text() != baseline for each, baseline in comparable),
        "others_lost": sum(each["group"] != VICTIM for each in failovers),
        "stalls_s": [each.stall_s(signalled_at) for each in streams],
        "failovers": failovers,
    }


def table(values: list[dict[str, Any]]) -> str:
    rows = []
    for one in values:
        stalls = (f"{seconds:.2f}" for seconds in np.percentile(one["stalls_s"], [50, 100]))
        changed = f"{one['changed']} of {one['compared']}"
        rows.append([one["load"], one["signal"], one["moved"], *stalls, one["failed"], changed, one["others_lost"]])
    header = ["streams x tokens", "signal", "moves", "median stall, s", "longest, s", "failed", "changed"]
    return report.markdown([*header, "other pods lost"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="a Llama's directory (default: a tiny one with random weights)")
    parser.add_argument("--loads", nargs="+", default=["64x8000", "500x100"], help="STREAMSxTOKENS at the signal")
    parser.add_argument("--signals", nargs="+", default=["SIGTERM", "SIGKILL"], choices=["SIGTERM", "SIGKILL"])
    parser.add_argument("--remaining", type=int, default=300, help="further tokens of each stream")
    parser.add_argument("--path", default="/v1/chat/completions", choices=["/v1/chat/completions", "/generate"])
    parser.add_argument("--pods", type=int, default=3)
    parser.add_argument("--logs", type=Path, help="keep the logs in this folder")
    for role in ("router", "victim", "survivor"):
        parser.add_argument(f"--{role}-checkout", type=Path, help="(default: this one)")
    args = parse_with_quick(parser, loads=["8x100"], signals=["SIGKILL"], pods=2)
    exit_on_sigterm()
    args.model = args.model or make_model(layers=1)
    values: list[dict[str, Any]] = []
    with report.keeping("resume_burst", args, values) as machine:
        for load, name in itertools.product(args.loads, args.signals):
            count, tokens = map(int, load.split("x"))
            with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
                logs = (args.logs or Path(directory)) / f"{load}-{name}"
                logs.mkdir(parents=True, exist_ok=True)
                with running_fleet(args, logs, count, tokens + args.remaining) as fleet:
                    measured = asyncio.run(measure(fleet, args, count, tokens, signal.Signals[name]))
            values.append({"load": load, "signal": name, **measured})
            print(table(values[-1:]), file=sys.stderr, flush=True)
    print(f"{report.describe(machine)}\n\n{table(values)}")
    if any(one["failed"] or one["changed"] or one["others_lost"] for one in values):
        sys.exit("a stream has failed or changed, or the router has lost another pod")


if __name__ == "__main__":
    main()
