#!/usr/bin/env python3
"""Measure what SGLang-Kevlar adds to a decode step while nothing fails: see benchmark/README.md.

    python benchmark/shadow_cost.py [--loads 1 32 256] [--profile 20] [--no-stock] [--quick] [-- SERVER FLAGS]

Two worker groups replicate KV to each other, with a GPU's defaults. The same load alternates between them and
unmodified SGLang. `step_probe` samples each scheduler, and this program assigns the CPU time to its owners.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import report
import servers
from options import parse_with_quick
from servers import Server, exit_on_sigterm, make_model, vocabulary
from sglang_kevlar.chaos.client import client_session, request_body
from sglang_kevlar.verify.load.streams import random_prompt
from stream_timing import Load

LOADS = (1, 32, 256)
#: what a launch costs the scheduler's thread on a GPU
LAUNCH_US = 10.0
#: Our functions that do tensor arithmetic, with the launches of one call on a GPU. These replace their CPU time.
DEVICE_WORK = {
    "sglang_kevlar/upstream/sampling_guard.py:guard": 2,  # with the launch that marks the tokens
    "sglang_kevlar/kv/replication/pool_rows.py:PoolRows._read": 4,
    "sglang_kevlar/kv/replication/exporter.py:Exporter._slots_at": 3,
}
#: SGLang's tensor arithmetic, which is no part of its loop. The last is the sampler of `sglang_cpu`.
MODEL = ("model_runner.py:ModelRunner.forward", "sampler.py:Sampler.forward", "make_forward.<locals>.forward")
#: SGLang's functions that ours override or wrap. Any other function that our code calls is our cost.
WRAPPED = {
    "managers/scheduler.py:Scheduler": "run_event_loop ingest_requests process_input_requests _poll_timeout_aborts "
    "should_process_last_batch_early is_disable_overlap_for_batch run_batch _relay_forward_payload "
    "get_new_batch_prefill process_batch_result",
    "managers/scheduler_components/request_receiver.py:SchedulerRequestReceiver": "_pull_raw_reqs",
    "managers/scheduler_components/output_streamer.py:SchedulerOutputStreamer": "stream_output",
    "managers/scheduler_components/output_sender.py:SenderWrapper": "send_output",
    "managers/tp_worker.py:TpModelWorker": "forward_batch_generation",
    "layers/sampler.py:Sampler": "forward",
}
#: the file of the probe, and its functions that only pass a call on
PROBE, RELAYS = "sitecustomize.py", (".probed", ".in_sglang")
HOOK_REGISTRY = "sglang/srt/plugins/hook_registry.py"
#: files whose wrappers call nothing of SGLang but the function that they wrap
WRAPPERS = (HOOK_REGISTRY, "sglang_kevlar/upstream/profiler_spans.py")
SGLANG, OURS, REPLICATION, THREADS, LOCK = "SGLang's loop", "ours", "ours: KV", "threads", "lock"
STORE = "another process"


def owner_of(stack: Sequence[str]) -> tuple[str, str] | None:
    """The owner of a sample, and our innermost function in it. None for tensor arithmetic and the probe."""
    owner, function = SGLANG, ""
    if stack[-1].endswith(".probed"):
        return None
    for frame in stack:
        if frame.endswith(MODEL) or frame in DEVICE_WORK or (frame.startswith(PROBE) and not frame.endswith(RELAYS)):
            return None
        if frame.startswith("sglang_kevlar/kv/"):
            owner, function = REPLICATION, frame
        elif frame.startswith(("sglang_kevlar/", HOOK_REGISTRY)):
            owner, function = REPLICATION if owner == REPLICATION else OURS, frame
        elif frame.endswith(".in_sglang") or (function.startswith(WRAPPERS) and frame.startswith("sglang")):
            owner, function = SGLANG, ""
    return owner, function


@dataclass
class Cost:
    """The sum of some runs of `step_probe`."""

    steps: int = 0
    #: CPU time in µs, by owner and function or thread
    us: Counter[tuple[str, str]] = field(default_factory=Counter)

    def add(self, run: dict[str, Any]) -> None:
        self.steps += run["steps"]
        for stack, ns in run["stacks"]:
            if (owner := owner_of(stack)) is not None:
                self.us[owner] += ns / 1e3
        for function, calls in run["calls"].items():
            self.us[owner_of([function + " (launches)"])] += calls * DEVICE_WORK[function] * LAUNCH_US
        for thread, ns in run["threads"].items():
            self.us[THREADS, thread] += ns / 1e3
        self.us[LOCK, "other threads"] += run["lock"] / 1e3
        self.us[STORE, "the store"] += run["store"] / 1e3

    def per_step(self, *owners: str) -> float:
        return sum(us for (owner, _), us in self.us.items() if owner in owners) / self.steps

    def share(self, *owners: str) -> float:
        return self.per_step(*owners) / self.per_step(SGLANG)


def total(runs: Sequence[dict[str, Any]]) -> Cost:
    cost = Cost()
    for run in runs:
        cost.add(run)
    return cost


class ProbedServer(Server):
    def __init__(self, args: argparse.Namespace, folder: Path, stock: bool) -> None:
        folder.mkdir()
        self._folder, self._schedulers = folder, 1 if stock or args.lone else 2
        path = [str(Path(__file__).resolve().with_name("step_probe")), *filter(None, [os.environ.get("PYTHONPATH")])]
        variables = {
            "PYTHONPATH": os.pathsep.join(path),
            "STEP_PROBE_OUTPUT": str(folder),
            "STEP_PROBE_COUNTED": " ".join(DEVICE_WORK),
            "STEP_PROBE_MARKED": json.dumps({f"sglang/srt/{owner}": names for owner, names in WRAPPED.items()}),
        }
        if compiler := shutil.which("cc"):
            variables["LD_PRELOAD"] = library = str(folder / "lock_time.so")
            subprocess.run([compiler, "-O2", "-shared", "-fPIC", f"{path[0]}/lock_time.c", "-o", library], check=True)
        places = max(args.loads)
        tokens = 2 * places * (args.prompt_tokens + args.steps // 4) + 4 * args.steps
        flags = ["--sleep-on-idle", "--max-running-requests", str(places), "--max-total-tokens", str(tokens)]
        if not stock:
            # An audit's prefill would end a run of decode steps.
            flags += ["--audit-share", "0", "--next-epoch", "off", "--policy", "round_robin"]
        place = args.model, args.port + 100 * stock, folder / "log"
        super().__init__(*place, *flags, *args.flags, groups=self._schedulers, stock=stock, variables=variables)

    async def _decode(self, args: argparse.Namespace, batch_size: int, chance: random.Random) -> list[dict[str, Any]]:
        """Give each scheduler a batch of this size. Returns the probe's runs with about that size."""
        steps, tokens = max(args.steps // 8, round(args.steps / batch_size ** (1 / 3))), vocabulary(args.model)
        async with client_session() as session, Load(session, self.url) as load:
            for _ in range(batch_size * self._schedulers):
                # Unequal lengths, so that the requests fill their blocks of KV in different steps.
                prompt = random_prompt(chance, args.prompt_tokens + chance.randrange(16), tokens)
                load.start(request_body(prompt, steps + 16))
            await load.finished(300)
        if failed := [stream.error for stream in load.streams if stream.error]:
            raise RuntimeError(f"{len(failed)} streams failed: {failed[0]}")
        async with asyncio.timeout(60):
            while any(self._folder.glob("*.running")):
                await asyncio.sleep(0.1)
        runs = []
        for file in self._folder.glob("*.jsonl"):
            runs += map(json.loads, file.read_text().splitlines())
            file.unlink()
        print("steps by batch size:", *(f"{run['batch_size']}: {run['steps']}" for run in runs), file=sys.stderr)
        return [run for run in runs if abs(run["batch_size"] - batch_size) <= batch_size / 4]

    def measure(self, args: argparse.Namespace, batch_size: int, chance: random.Random) -> list[dict[str, Any]]:
        """On a noisy machine one group may seem slow, and the other then gets its requests."""
        for _ in range(3):
            if runs := asyncio.run(self._decode(args, batch_size, chance)):
                return runs
        raise RuntimeError(f"no scheduler kept a batch of {batch_size} requests; raise --steps\n{self._log_end()}")


def table(results: dict[int, list[dict[str, Any]]]) -> str:
    columns = []
    for pairs in results.values():
        rounds = [total(pair["ours"]) for pair in pairs]
        ours, stock = (total([run for pair in pairs for run in pair.get(side, ())]) for side in ("ours", "stock"))

        def share(*owners: str, ours: Cost = ours, rounds: list[Cost] = rounds) -> str:
            each = [cost.share(*owners) for cost in rounds]
            return f"{ours.share(*owners):.1%} ({min(each):.1%} - {max(each):.1%})"

        columns.append(
            {
                "steps": ours.steps,
                "SGLang's loop in an unmodified server, µs": f"{stock.per_step(SGLANG):.0f}" if stock.steps else "-",
                "SGLang's loop in our rank, µs": f"{ours.per_step(SGLANG):.0f}",
                "our scheduler and guards, µs": f"{ours.per_step(OURS):.0f}",
                "our KV replication code, µs": f"{ours.per_step(REPLICATION):.0f}",
                "**our code / SGLang's loop**": share(OURS, REPLICATION),
                "other Python threads / SGLang's loop": share(THREADS),
                "**time that they hold the GIL / SGLang's loop**": share(LOCK) if ours.per_step(LOCK) else "-",
                "the store's process / SGLang's loop": share(STORE),
            }
        )
    rows = [[name, *(column[name] for column in columns)] for name in columns[0]]
    return report.markdown(["CPU time per decode step", *(f"batch size {size}" for size in results)], rows)


def profile(results: dict[int, list[dict[str, Any]]], count: int) -> str:
    costs = [total([run for pair in pairs for run in pair["ours"]]) for pairs in results.values()]
    names = {name for cost in costs for name in cost.us if name[0] != SGLANG}
    largest = sorted(names, key=lambda name: -max(cost.us[name] / cost.us[SGLANG, ""] for cost in costs))[:count]
    rows = [[*name, *(f"{cost.us[name] / cost.steps:.1f}" for cost in costs)] for name in largest]
    return report.markdown(["owner", "function or thread", *(f"µs at {size}" for size in results)], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: a tiny random-weight Llama)")
    parser.add_argument("--loads", type=int, nargs="+", default=list(LOADS), help="batch sizes")
    parser.add_argument("--pairs", type=int, default=3, help="rounds at each batch size, on each server")
    parser.add_argument("--prompt-tokens", type=int, default=64)
    parser.add_argument("--steps", "--new-tokens", type=int, default=400, help="of a round; larger batches take fewer")
    parser.add_argument("--profile", type=int, default=0, metavar="N", help="list our N most expensive functions")
    parser.add_argument("--no-stock", action="store_true", help="do not start unmodified SGLang")
    parser.add_argument("--port", type=int, default=30530, help="below net.ipv4.ip_local_port_range")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lone", action="store_true", help="run a single group, which replicates to its own store")
    parser.add_argument("--copies", action="store_true", help=argparse.SUPPRESS)  # now the default
    parser.add_argument("flags", nargs="*", help="flags for both servers")
    args = parse_with_quick(parser, pairs=1, loads=[2], steps=40)
    exit_on_sigterm()
    args.model = args.model or make_model()
    servers.start_process = subprocess.Popen  # only a new interpreter loads the probe
    chance = random.Random(args.seed)
    results: dict[int, list[dict[str, Any]]] = {}
    with report.keeping("shadow_cost", args, results) as machine, ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kevlar-bench-")))
        names = ["ours"] if args.no_stock else ["ours", "stock"]
        sides = {name: stack.enter_context(ProbedServer(args, folder / name, name == "stock")) for name in names}
        for server in sides.values():
            server.wait_ready()
            server.measure(args, min(args.loads), chance)  # warm-up
        for pair in range(args.pairs):
            for size in args.loads:
                runs = {name: server.measure(args, size, chance) for name, server in sides.items()}
                results.setdefault(size, []).append(runs)
                if not (args.flags or total(runs["ours"]).per_step(REPLICATION)):
                    raise RuntimeError(f"KV cache replication is off\n{sides['ours']._log_end()}")
                share = total(runs["ours"]).share(OURS, REPLICATION)
                print(f"batch size {size}, round {pair + 1}: {share:.1%}", file=sys.stderr, flush=True)
    print(f"{report.describe(machine)}\n\n{table(results)}")
    if args.profile:
        print(f"\n{profile(results, args.profile)}")


if __name__ == "__main__":
    main()
