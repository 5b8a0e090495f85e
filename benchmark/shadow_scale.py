#!/usr/bin/env python3
"""KV cache replication with the geometry of real models, on a simulated host with eight H100s and 1,800 GiB.

    python benchmark/shadow_scale.py [--against COMMIT] [--only-promotion]

The exporter, store and promoter are real. Times are this machine's CPU time, without any CUDA launch. A second table
has models that need checkpoints, on H200s, and a third the same with slower links. A fourth has the
time that a restarted rank takes to promote a full pool, beside plain copies of the same bytes.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "test"))

#: A full pool has contexts of this length. The store holds so many bytes of them, which are promoted again and again.
CONTEXT_TOKENS, STORED_BYTES = 8192, 2 << 30
#: of one GPU in a prefill, for an estimate
FLOPS_PER_S = 500e12
#: the mean tokens of a prompt and of its output
LOADS = ((32_000, 1000), (8000, 1000), (2000, 4000), (2000, 500))
#: about 10, 6 and 3 Gbit/s
SLOW_LINKS_BYTES_PER_S = (1.2e9, 8e8, 4e8)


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
    return rows


def measure_pods(steps: int) -> dict[str, str]:
    from kevlar_testing.real_geometry import LLAMA_70B, QWEN3_8B, Replica

    rows = {}
    for model, streams, prompt in (QWEN3_8B, 128, 2000), (LLAMA_70B, 8, 100_000):
        coverage = Replica(model, in_pod=True).run(streams, prompt, 500, steps).coverage
        rows[f"{model.name}, {streams} streams of {prompt + 500:,} tokens"] = f"{100 * coverage:.0f} %"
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


def measure_links(steps: int) -> list[dict[str, str]]:
    from kevlar_testing.real_checkpoints import QWEN3_8_27B, HybridReplica
    from kevlar_testing.real_geometry import GLM_5_3, LINK_BYTES_PER_S, Replica

    rows = []
    for model, make_replica in (GLM_5_3, Replica), (QWEN3_8_27B, HybridReplica):
        rows.append({"KV covered with 8,000 + 1,000 tokens, by MB/s": model.name})
        for bytes_per_s in LINK_BYTES_PER_S, *SLOW_LINKS_BYTES_PER_S:
            replica = make_replica(model)
            replica.link_bytes_per_s = bytes_per_s
            coverage = replica.run(model.streams(9000), 8000, 1000, 2 * steps).coverage
            rows[-1][f"{bytes_per_s / 1e6:,.0f}"] = f"{100 * coverage:.0f} %"
    return rows


def measure_promotion(is_quick: bool) -> dict[str, dict[str, str]]:
    """Promotions and copies take turns, so that a noisy machine slows them alike."""
    import numpy as np

    from kevlar_testing.real_geometry import DEEPSEEK_V3_2, LLAMA_70B, QWEN3_8B
    from kevlar_testing.real_promotion import RestartedRank, Times

    columns = {}
    for model in (DEEPSEEK_V3_2, LLAMA_70B, QWEN3_8B)[: 1 if is_quick else None]:
        with RestartedRank(model, CONTEXT_TOKENS, 0 if is_quick else STORED_BYTES) as rank:
            turns = range(1 if is_quick else round(model.pool_tokens / rank.tokens))
            times = np.array([(rank.promote(), rank.copy(is_mapped=False), rank.copy(is_mapped=True)) for _ in turns])
        tokens = len(turns) * rank.tokens
        promotion, *copies = (Times(*each) for each in times.sum(0))
        prefill_s = 2 * model.active_parameters * tokens / (model.tp_size * FLOPS_PER_S)
        column = columns[model.name] = {
            "tokens, and GB of one rank": f"{tokens:,}, {tokens * model.layout.token_bytes / 1e9:.0f}",
            "promotion, s": f"{promotion.wall_s:.1f}",
            "promotion, tokens/s": f"{tokens / promotion.wall_s:,.0f}",
            "its CPU time, and the scheduler's part, s": f"{promotion.cpu_s:.1f}, {promotion.scheduler_cpu_s:.2f}",
            "prefill without attention, an estimate, s": f"{prefill_s:.0f}",
        }
        for name, copy in zip(("a plain copy", "a plain copy without page faults"), copies, strict=True):
            column[f"{name}, s"] = f"{copy.wall_s:.1f}"
            ratios = copy.wall_s / promotion.wall_s, copy.cpu_s / promotion.cpu_s
            column[f"speed against {name}, by time and by CPU time"] = "{:.2f}, {:.2f}".format(*ratios)
    return columns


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
    parser.add_argument("--only-promotion", action="store_true", help="measure only the promotion of a full pool")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    args.steps = 60 if args.quick else args.steps
    os.environ["OMP_NUM_THREADS"] = "1"
    if args.json:
        print(json.dumps(measure(args.steps)))
        return
    import report  # needs this version of the package, which the run with --json may not have
    from kevlar_testing.real_geometry import LINK_BYTES_PER_S

    columns: dict[str, dict[str, str]] = {}
    hybrids: list[dict[str, str]] = []
    links: list[dict[str, str]] = []
    pools: dict[str, dict[str, str]] = {}
    pods: dict[str, str] = {}
    results = {"versions": columns, "pods": pods, "checkpoints": hybrids, "links": links, "promotion": pools}
    with report.keeping("shadow-scale", args, results) as machine:
        if args.against:
            columns[args.against] = measure_commit(args.against, args.steps)
        if not args.only_promotion:
            columns["this version"] = measure(args.steps)
            pods |= measure_pods(args.steps)
            hybrids += measure_checkpoints(args.steps)
            links += measure_links(args.steps)
        pools |= measure_promotion(args.quick)

    def print_columns(title: str, table: dict[str, dict[str, str]]) -> None:
        rows = [[name, *(column[name] for column in table.values())] for name in [*table.values()][-1]]
        print(f"\n{report.markdown([title, *table], rows)}")

    print(report.describe(machine))
    if columns:
        print_columns("simulated", columns)
    if pods:
        print_columns("simulated, with the Helm chart's memory limit", {"KV covered": pods})
    if hybrids:
        print(f"\nCovered up to the last whole checkpoint, over a link of {LINK_BYTES_PER_S / 1e9:g} GB/s:\n")
        print(report.markdown([*hybrids[0]], [[*row.values()] for row in hybrids]))
        print(f"\n{report.markdown([*links[0]], [[*row.values()] for row in links])}")
    print_columns("a full pool", pools)


if __name__ == "__main__":
    main()
