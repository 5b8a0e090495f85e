#!/usr/bin/env python3
"""KV cache replication with the geometry of real models, on a simulated host with eight H100s and 1,800 GiB.

    python benchmark/shadow_scale.py [--against COMMIT]

The exporter, store and promoter are real. Times are this machine's CPU time, without any CUDA launch. A second table
has models that need checkpoints, on H200s; it needs SGLang 1.0.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from array import array
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "test"))

PROMOTED_TOKENS = 8192
#: the mean tokens of a prompt and of its output
LOADS = ((32_000, 1000), (8000, 1000), (2000, 4000), (2000, 500))


def promotion_s(tokens: int) -> tuple[float, float]:
    """With all bytes of Qwen3-8B, up to the copy to the device: the time, and the scheduler's CPU time in it."""
    import torch

    from kevlar_testing.real_geometry import BLOCK, QWEN3_8B
    from sglang_kevlar.kv.replication import promoter as promotion
    from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
    from sglang_kevlar.kv.replication.lookup import PromoteReq
    from sglang_kevlar.kv.replication.protocol import ShadowCounters
    from sglang_kevlar.kv.replication.store import ShadowStore
    from sglang_kevlar.kv.transport import checksum

    layout, keys = QWEN3_8B.layout, [b"%d" % block for block in range(tokens // BLOCK)]
    store = ShadowStore(len(keys), layout.block_bytes)
    store.memory[:] = 1
    for parent, key in zip([None, *keys], keys, strict=False):
        store._index.add(key, parent, checksum(store.memory[0].data), b"", (None, None), False)
    pinned = iter(torch.ones(4, (64 << 20) // layout.block_bytes, layout.block_bytes, dtype=torch.uint8).unbind() * 99)
    rows = SimpleNamespace(token_bytes=layout.token_bytes, write=lambda *_: None)
    rows.bytes_of = lambda tokens: tokens * layout.token_bytes
    rows.host_blocks = lambda count, _: next(pinned)[:count]  # torch reuses pinned memory too
    blocks = CommonBlocks(store, layout.block_bytes, False, 0, 1, lambda numbers: numbers)
    promoter = promotion.Promoter(blocks, rows, BLOCK, None, None, None, False, ShadowCounters())
    order = PromoteReq(array("q", [1]) * tokens, None, None, 0, keys)
    with patch.object(promotion, "insert_copies", lambda *args: args[-1](0, torch.arange(tokens))):
        began, cpu_began = time.monotonic(), time.thread_time()
        if hasattr(promoter, "next_round"):
            promoter.next_round([order])
            promoter.next_round([])
        else:
            promoter.apply(order)
        return time.monotonic() - began, time.thread_time() - cpu_began


def measure(steps: int) -> dict[str, str]:
    from kevlar_testing.real_geometry import BLOCK, LLAMA_70B, QWEN3_8B, QWEN3_235B, Replica, launches_per_copy

    rows = {}
    for model, streams, prompt in (
        (QWEN3_8B, 64, 2000),
        (QWEN3_8B, 128, 2000),
        (LLAMA_70B, 8, 100_000),
        (QWEN3_235B, 64, 2000),
    ):
        result = Replica(model).run(streams, prompt, 500, steps)
        rows[f"{model.name}, {streams} streams of {prompt + 500:,} tokens: KV covered"] = (
            f"{100 * result.coverage:.0f} %"
        )
        if streams == 128:
            rows["the same: the scheduler's CPU time per decode step, ms"] = f"{1e3 * result.seconds_per_step:.2f}"
    sessions = (
        f"{LLAMA_70B.name}: sessions of 100,000 tokens in the store; the pool holds {LLAMA_70B.pool_tokens // 100_000}"
    )
    rows[sessions] = str(LLAMA_70B.store_blocks() * BLOCK // 100_000)
    rows["kernel launches per copy, 8B and 235B"] = " and ".join(
        str(launches_per_copy(m)) for m in (QWEN3_8B, QWEN3_235B)
    )
    took_s, cpu_s = min(promotion_s(PROMOTED_TOKENS) for _ in range(3))
    rows["promotion, 8B: tokens/s on the host"] = f"{PROMOTED_TOKENS / took_s:,.0f}"
    rows[f"the same: the scheduler's CPU time for {PROMOTED_TOKENS:,} tokens, ms"] = f"{1e3 * cpu_s:.0f}"
    return rows


def measure_checkpoints(steps: int) -> list[dict[str, str]]:
    from kevlar_testing import real_checkpoints as models

    rows = []
    for model in (models.QWEN3_8_27B, models.DEEPSEEK_V4_PRO, models.GPT_OSS_120B, models.GEMMA_4_31B):
        for prompt, output in LOADS:
            replica, streams = models.HybridReplica(model), model.streams(prompt + output)
            result = replica.run(streams, prompt, output, steps * max(1, output // 1000))
            rows.append(
                {
                    "simulated": model.name,
                    "checkpoint, MB": f"{model.checkpoint_bytes / 1e6:.0f}",
                    "every so many tokens": f"{replica.checkpoints.interval_tokens:,}",
                    "streams": str(streams),
                    "prompt + output": f"{prompt:,} + {output:,}",
                    "decoded tokens/s": f"{result.tokens_per_s:,.0f}",
                    "KV covered": f"{100 * result.coverage:.0f} %",
                    "traffic, MB/s": f"{result.bytes_per_s / 1e6:,.0f}",
                }
            )
    return rows


def measure_commit(commit: str, steps: int) -> dict[str, str]:
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.run(["git", "archive", commit, "python"], cwd=ROOT, check=True, capture_output=True)
        subprocess.run(["tar", "x", "-C", folder], input=archive.stdout, check=True)
        command, env = [sys.executable, __file__, "--json", "--steps", str(steps)], {"PYTHONPATH": f"{folder}/python"}
        return json.loads(subprocess.check_output(command, env=os.environ | env).splitlines()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this version")
    parser.add_argument("--steps", type=int, default=1500, help="decode steps of each load")
    parser.add_argument("--quick", action="store_const", dest="steps", const=60)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    if args.json:
        print(json.dumps(measure(args.steps)))
        return
    import report  # needs this version of the package, which the run with --json may not have
    from kevlar_testing.real_geometry import LINK_BYTES_PER_S
    from kevlar_testing.release_lines import IS_0_5

    columns: dict[str, dict[str, str]] = {}
    hybrids: list[dict[str, str]] = []
    with report.keeping("shadow-scale", args, {"versions": columns, "checkpoints": hybrids}) as machine:
        if args.against:
            columns[args.against] = measure_commit(args.against, args.steps)
        columns["this version"] = ours = measure(args.steps)
        hybrids += [] if IS_0_5 else measure_checkpoints(args.steps)
    table = [[name, *(column[name] for column in columns.values())] for name in ours]
    print(f"{report.describe(machine)}\n\n{report.markdown(['simulated', *columns], table)}")
    if hybrids:
        print(f"\nCovered up to the last whole checkpoint, over a link of {LINK_BYTES_PER_S / 1e9:g} GB/s:\n")
        print(report.markdown([*hybrids[0]], [[*row.values()] for row in hybrids]))


if __name__ == "__main__":
    main()
