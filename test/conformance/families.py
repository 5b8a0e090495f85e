#!/usr/bin/env python3
"""Run the conformance suite against SGLang-Kevlar with other model families and with speculative decoding.

    python test/conformance/families.py --update docs/reference/conformance.md
    python test/conformance/families.py --run EAGLE images        run only these; reuse the other results in `--out`
    python test/conformance/families.py --siblings --update docs/reference/conformance.md

Each server has two groups, and the group that runs the requests is killed. With `--siblings` there are two servers of
one group, and the killed one cannot restart until its responses have ended. The results are written as a table. Other
options are passed to `run.py`, such as `--features greedy`.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from run import table
from systems import (
    ANSWERS,
    PARSERS,
    ROOT,
    adapter,
    described,
    run_suite,
    update,
)
from wait_whole import get

from kevlar_testing.conformance.verdict import Verdict
from kevlar_testing.e2e.pods import running_siblings
from kevlar_testing.e2e.server import Server
from sglang_kevlar.config import keys

BEGIN = "<!-- generated: families -->"
BEGIN_ON_SIBLING = "<!-- generated: siblings -->"
CHAIN = "--speculative-num-steps 3 --speculative-eagle-topk 1 --speculative-num-draft-tokens 4"
#: All requests run in one group, and their outputs do not depend on the rest of the batch.
SHORT = ["--once", "--mixed", "--together", "25", "--tokens", "64", "--at", "15", "--hang", "180"]
#: The kill comes before the default interval is over, so a response that is not streamed would resume from one token.
JOURNAL = ["--journal-interval", "4"]
IMAGE = "<|vision_start|><|image_pad|><|vision_end|>"


class Family(NamedTuple):
    #: the family's label in the table
    says: str
    #: the name of a model that `tools/tiny_models/make_models.py` generates
    model: str
    #: `{models}` is the folder of the models
    flags: str = ""
    lora: bool = False
    image: bool = False
    #: the variables of two siblings; None for one server with two groups
    siblings: Mapping[str, str] | None = None


FAMILIES = {
    "EAGLE": Family(
        "Llama with EAGLE",
        "llama-f32",
        f"--speculative-algorithm EAGLE --speculative-draft-model-path {{models}}/eagle-f32 {CHAIN}",
        lora=True,
    ),
    "NGRAM": Family(
        "Llama with NGRAM",
        "llama-f32",
        "--speculative-algorithm NGRAM --speculative-num-draft-tokens 8",
        lora=True,
    ),
    "MTP": Family("DeepSeek V3 (MLA) with its MTP layer", "mtp-f32", f"--speculative-algorithm NEXTN {CHAIN}"),
    "images": Family("Qwen2.5-VL", "vision-f32", image=True),
    "windows": Family("Mellum, with windows", "mellum-f32"),
    "states": Family("Qwen3.5, with recurrent states", "qwen3.5-f32"),
    "parts": Family("MoE with MLA, data-parallel attention", "mla-moe-f32", "--tp-size 2 --attn-dp-size 2 --ep-size 2"),
}
_CLUSTER_KEY = {keys.ENVIRONMENT: keys.generate()}
ON_SIBLING = {
    "sibling": Family("Llama", "llama-f32", lora=True, siblings=_CLUSTER_KEY),
    "sibling-no-key": Family("Llama, without a cluster key", "llama-f32", lora=True, siblings={}),
    "sibling-images": FAMILIES["images"]._replace(siblings=_CLUSTER_KEY),
}


@contextlib.contextmanager
def started(family: Family, models: Path, logs: Path) -> Iterator[tuple[str, Path | None]]:
    """Yields the URL that gets the requests and the faults, and the file that holds its restarts, if there is one."""
    flags = [*ANSWERS, *PARSERS, *JOURNAL, *family.flags.format(models=models).split()]
    flags += adapter(models) if family.lora else []
    if family.siblings is None:
        with Server(models / family.model, logs / "server.log", *flags) as server:
            yield server.url, None
    else:
        with running_siblings(2, models / family.model, logs, *flags, env=family.siblings) as (borrower, _):
            yield borrower.url, borrower.faults.hold_file


def run_family(name: str, family: Family, models: Path, out: Path, options: list[str]) -> None:
    """Run the suite for one family. Write the per-request results and the failover statistics to ``out``."""
    logs = out / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    (out / f"{name}.json").unlink(missing_ok=True)
    with started(family, models, logs) as (url, hold_file):
        own = ["--lora", "adapter"] * family.lora + ["--image", IMAGE] * family.image
        run_suite(url, ["--gather"], out / f"{name}.json", [*own, *SHORT, *options], hold_file)
        failovers = json.loads(get(f"{url}/kevlar/status"))["failovers"]
        (logs / "failovers.json").write_text(json.dumps(failovers))


def report(families: Mapping[str, Family], out: Path) -> str:
    """A row for each family, and a line for each request that is not exact, with the affected families."""
    rows, missing = [], []
    others: dict[str, list[str]] = {}
    for name, family in families.items():
        if not (out / name / "failovers.json").exists():
            missing.append(family.says)
            continue
        results: list[dict[str, Any]] = json.loads((out / f"{name}.json").read_text())
        count = collections.Counter(result["verdict"] for result in results)
        verdicts = ", ".join(f"{count[v]} {v}" for v in Verdict if count[v] and v != Verdict.EXACT)
        failovers = json.loads((out / name / "failovers.json").read_text())
        again, found = (sum(one[f"{what}_tokens"] for one in failovers) for what in ("recomputed", "restored"))
        rows.append([family.says, str(count[Verdict.EXACT]), verdicts, f"{found:,}", f"{again:,}"])
        for result in results:
            if result["verdict"] != Verdict.EXACT:
                how = "stream" if result["stream"] else "whole"
                line = f"{result['endpoint']} {how}, {result['feature']}: {result['verdict']}"
                others.setdefault(line, []).append(family.says)
    head = ["server", Verdict.EXACT, "other verdicts", "tokens reused", "tokens recomputed"]
    lines = [f"* {line} ({'all' if len(names) == len(rows) else '; '.join(names)})" for line, names in others.items()]
    if missing:
        lines.append(f"* Not run: {'; '.join(missing)}")
    return "\n\n".join([described(), table(head, rows), "\n".join(lines)]).strip()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run", nargs="*", choices=FAMILIES | ON_SIBLING, help="default: all")
    parser.add_argument("--siblings", action="store_true", help="the table of requests that resume on a sibling")
    parser.add_argument(
        "--models", type=Path, default=ROOT / "models", help="as tools/tiny_models/make_models.py makes them"
    )
    parser.add_argument("--out", type=Path, default=Path(tempfile.gettempdir()) / "conformance-families")
    parser.add_argument("--update", type=Path, help="the document that gets the table; default: print it")
    args, options = parser.parse_known_args()
    # Exit normally on SIGTERM, so that the servers are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    args.out.mkdir(parents=True, exist_ok=True)
    families, begin = (ON_SIBLING, BEGIN_ON_SIBLING) if args.siblings else (FAMILIES, BEGIN)
    names = list(families) if args.run is None else args.run
    if unknown := [name for name in names if name not in families]:
        parser.error(f"{', '.join(unknown)}: this table has {', '.join(families)}; see --siblings")
    for name in names:
        run_family(name, families[name], args.models.resolve(), args.out, options)
    text = report(families, args.out)
    update(args.update, text, begin) if args.update else print(text)


if __name__ == "__main__":
    main()
