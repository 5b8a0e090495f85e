#!/usr/bin/env python3
"""Compare single-stream decode speed on a CPU with transformers' `generate`: see benchmark/README.md.

    python benchmark/extra/decode_speed.py [--quick] [--model DIR]

Starts SGLang-Kevlar with one worker group. The server and `generate`, which runs in this process, continue the same
text in turn, each with one thread.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import report
from load import Stream, client_session, request_body
from options import parse_with_quick
from servers import ROOT, Server, cpu_seconds, exit_on_sigterm

TEXT = "The capital of France is"
NEW_TOKENS = 64
#: The number of warm-up pairs.
WARM_UP = 1


class Generate:
    """Runs transformers' `generate`, and records the time of each token."""

    def __init__(self, model: Path, new_tokens: int) -> None:
        from sglang_cpu import torchvision_shim

        torchvision_shim.install()
        import torch
        from transformers import AutoModelForCausalLM, AutoTokenizer

        torch.set_num_threads(1)
        self._torch = torch
        self.new_tokens = new_tokens
        self._model = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
        self._model.generation_config.eos_token_id = None  # as `ignore_eos`
        self.prompt: list[int] = AutoTokenizer.from_pretrained(model)(TEXT)["input_ids"]
        self._times: list[float] = []

    def run(self) -> tuple[float, list[int]]:
        """Returns the mean ITL in seconds, and the output tokens."""
        self._times = []
        ids = self._torch.tensor([self.prompt])
        tokens = self._model.generate(ids, max_new_tokens=self.new_tokens, do_sample=False, streamer=self)
        # The first call of `put` has the prompt.
        return (self._times[-1] - self._times[1]) / (self.new_tokens - 1), tokens[0, len(self.prompt) :].tolist()

    def put(self, _: Any) -> None:
        self._times.append(time.monotonic())

    def end(self) -> None:
        pass


async def measure(server: Server, generate: Generate, pairs: int) -> list[dict[str, Any]]:
    """Measure the ITL, and the computing process's CPU time per token, which other programs disturb less."""
    measured = []
    rank = server.pids()["scheduler"]
    for index in range(WARM_UP + pairs):
        pair: dict[str, Any] = {}
        # Alternate the order, so that neither side always runs second.
        for ours in (True, False) if index % 2 else (False, True):
            process = rank if ours else os.getpid()
            before = cpu_seconds(process)
            if ours:
                # Use a new connection: `generate` blocks the event loop, so the server may have closed the old one.
                async with client_session() as session:
                    stream = await Stream(request_body(generate.prompt, generate.new_tokens)).run(session, server.url)
                if stream.error:
                    raise RuntimeError(f"a request failed: {stream.error}")
                pair["ours"], tokens = stream.seconds_per_token(), stream.event(-1)["output_ids"]
            else:
                pair["generate"], expected = generate.run()
            pair["ours_cpu" if ours else "generate_cpu"] = (cpu_seconds(process) - before) / generate.new_tokens
        pair["same"] = tokens == expected
        if index >= WARM_UP:
            measured.append(pair)
        print(f"{index + 1} of {WARM_UP + pairs}: {pair}", file=sys.stderr, flush=True)
    return measured


def table(pairs: list[dict[str, Any]]) -> str:
    rows = []
    for title, suffix in (("tokens/s", ""), ("tokens per CPU second", "_cpu")):
        ours, theirs = (np.array([[pair[name + suffix]] for pair in pairs]) for name in ("ours", "generate"))
        # The values are seconds per token, so the ratio of speeds is the inverse.
        ratio, low, high = report.ratio_of_medians(theirs, ours)
        speeds = [f"{1 / np.median(seconds):.1f}" for seconds in (ours, theirs)]
        rows.append([title, *speeds, f"{ratio:.2f}", f"{low:.2f} to {high:.2f}"])
    same = f"{sum(pair['same'] for pair in pairs)} of {len(pairs)} pairs have the same tokens."
    return report.markdown(["what", "ours", "`generate`", "ratio", "95 % interval"], rows) + f"\n\n{same}"


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, help="model directory (default: the one of tools/make_smollm2.py)")
    parser.add_argument("--pairs", type=int, default=12)
    parser.add_argument("--new-tokens", type=int, default=NEW_TOKENS)
    parser.add_argument("--port", type=int, default=30500)
    return parse_with_quick(parser, pairs=1, new_tokens=4)


def main() -> None:
    args = parse_args()
    exit_on_sigterm()
    if args.model is None:
        script = [sys.executable, str(ROOT / "tools/make_smollm2.py")]
        args.model = Path(subprocess.run(script, check=True, stdout=subprocess.PIPE, text=True).stdout.strip())
    pairs: list[dict[str, Any]] = []
    with report.keeping("decode-speed", args, pairs) as machine:
        generate = Generate(args.model, args.new_tokens)
        with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
            flags = ["--max-total-tokens", "16384"]
            with Server(args.model, args.port, Path(directory) / "log", *flags, groups=1) as server:
                server.wait_ready()
                pairs += asyncio.run(measure(server, generate, args.pairs))
    print(f"{report.describe(machine)}\n\n{table(pairs)}")


if __name__ == "__main__":
    main()
