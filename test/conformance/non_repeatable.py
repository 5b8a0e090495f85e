#!/usr/bin/env python3
"""Run the conformance suite against SGLang-Kevlar's modes, on an engine whose outputs do not repeat, as on a GPU.

    python test/conformance/non_repeatable.py --update docs/reference/conformance.md
    python test/conformance/non_repeatable.py --run relay        run only this; reuse the other results in `--out`

The results are written as a table. Other options are passed to `run.py`, such as `--features greedy`.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from run import rows, table
from systems import OUR_ROUTERS, ROOT, USUAL_ANSWERS, described, run_system, update

from kevlar_testing.conformance.verdict import Verdict

BEGIN = "<!-- generated: non-repeatable -->"
OUR_SYSTEMS = ("sglang-kevlar", *OUR_ROUTERS)
#: `sglang_cpu.non_repeatable`. The noise depends on the batch, so many requests share each fault.
NOISE = {"SGLANG_CPU_LOGIT_NOISE": "0.1"}
OPTIONS = ["--non-repeatable", "--once", "--mixed", "--together", "25", "--hang", "180"]


def report(out: Path) -> str:
    """A row for each system that has results, and a line for each request that has not resumed."""
    counts, lines = [], []
    for name in OUR_SYSTEMS:
        if (file := out / f"{name}.json").exists():
            results = rows(json.loads(file.read_text()))
            resumed = {how: [row[3] == Verdict.KEPT for row in results if row[1] == how] for how in ("stream", "whole")}
            counts.append([name, *(f"{sum(each)} of {len(each)}" for each in resumed.values())])
            lines += [
                f"* {name}, {endpoint} {how}, {feature}: {verdict}"
                for endpoint, how, feature, verdict, _ in results
                if verdict != Verdict.KEPT
            ]
    return "\n\n".join([described(), table(["system", "stream", "whole"], counts), "\n".join(lines)]).strip()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run", nargs="*", choices=OUR_SYSTEMS, default=list(OUR_SYSTEMS), help="default: all")
    parser.add_argument(
        "--models", type=Path, default=ROOT / "models", help="as tools/tiny_models/make_models.py makes them"
    )
    parser.add_argument("--out", type=Path, default=Path(tempfile.gettempdir()) / "conformance-non-repeatable")
    parser.add_argument("--update", type=Path, help="the document that gets the table; default: print it")
    args, options = parser.parse_known_args()
    # Exit normally on SIGTERM, so that the servers are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.environ.update(NOISE)
    for name in args.run:
        run_system(name, args.models.resolve(), {}, args.out, [*OPTIONS, *options], USUAL_ANSWERS)
    text = report(args.out)
    update(args.update, text, BEGIN) if args.update else print(text)


if __name__ == "__main__":
    main()
