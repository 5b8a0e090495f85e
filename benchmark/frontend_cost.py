#!/usr/bin/env python3
"""Measure what SGLang-Kevlar costs while nothing fails: see README.md beside this file.

    python benchmark/frontend_cost.py [--model DIR] [--replicas 1] [--paced PACE] [--variant="--audit-share 0"]
    python benchmark/frontend_cost.py --stand-ins [--records]

Compares our server with unmodified SGLang behind sglang-router, over several starts of each (`overhead`). With
``--stand-ins`` nothing computes, and the CPU time for a token is compared, also that of the routers (`token_cost`).
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

import overhead
import report
import token_cost
from compare import router_version
from options import ROUTER_PYTHON, parse_with_quick
from servers import exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.verify.options import bounded


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--model", type=Path, help="model directory (default: tools/tiny_models/make_models.py's float32 Llama)"
    )
    parser.add_argument("--replicas", type=bounded(int, 1), default=2, help="of each setup")
    parser.add_argument("--starts", type=bounded(int, 1), default=5, help="of each setup")
    parser.add_argument("--pairs", type=bounded(int, 1), default=40, help="requests to each setup in each start")
    setups = [overhead.CONTROL, overhead.OURS]
    parser.add_argument("--setups", nargs="+", choices=setups, default=setups, help="what is compared with SGLang")
    parser.add_argument(
        "--variant", action="append", default=[], metavar="FLAGS", help="also measure our server with these flags"
    )
    parser.add_argument("--paced", metavar="PACE", help="measure under load on simulated GPUs, as in slowdown=2")
    parser.add_argument("--duration", type=bounded(float, 1), default=30, help="seconds of arrivals, with --paced")
    parser.add_argument("--port", type=int, default=30500, help="the first of the ports; each setup takes 100")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--stand-ins", action="store_true", help="CPU time for a token, before what computes nothing")
    parser.add_argument("--records", action="store_true", help="with --stand-ins: the cost of a stream's record")
    parser.add_argument("--streams", type=int, nargs="+", default=[1, 32, 200, 1000], help="at once, with --stand-ins")
    parser.add_argument("--rounds", type=int, default=5, help="of each server with --stand-ins")
    parser.add_argument("--frontends", type=int, default=1, help="of each server with --stand-ins")
    parser.add_argument("--router", metavar="PYTHON", help="an interpreter that has sglang-router")
    parser.add_argument("flags", nargs="*", help="after --: flags of all servers")
    args = parse_with_quick(
        parser, pairs=2, starts=1, replicas=1, setups=[overhead.OURS], duration=2, streams=[2], rounds=1
    )
    if not args.stand_ins:
        args.router = args.router or str(ROUTER_PYTHON)
        if router_version(args.router) is None:
            parser.error(f"{args.router} has no sglang-router; install it, or name another interpreter with --router")
    try:
        pacing.Pace.parse(args.paced or "")
    except ValueError as error:
        parser.error(f"--paced: {error}")
    return args


def main() -> None:
    args = parse_args()
    exit_on_sigterm()
    args.model = args.model or make_model()
    with tempfile.TemporaryDirectory(prefix="kevlar-bench-") as directory:
        if args.stand_ins:
            print(f"{report.describe(report.machine())}\n")
            (token_cost.run_with_records if args.records else token_cost.run)(args, Path(directory))
        else:
            overhead.run(args, Path(directory))


if __name__ == "__main__":
    main()
