"""Faults that a test orders from a server's ranks, through files in the folder that `FOLDER` names.

* `KILL`: the rank that runs the test's request kills itself with SIGKILL once the request has `KILL_AT_TOKENS` tokens.
  So a short response is enough, however late the test sees its tokens.
* `RAISE`: the same, but the rank raises an exception.
* ``PID.blank`` names a part of the KV. That rank's promotions write zeros in its place.
  Ranks leave a file ``NAME.promoted`` for each part, so that a test can go through all of them.
"""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

FOLDER = "KEVLAR_TEST_ORDERED_FAULTS"
#: The rank renames the first file to the second, which then has how many steps had accepted 0, 1, 2, ... drafts.
KILL, KILLED = "kill", "killed"
RAISE = "raise"
KILL_AT_TOKENS = 40
#: tells the test's request from probes
NEW_TOKENS = 57


def install() -> None:
    from sglang_kevlar.kv.replication.pool_rows import PoolRows
    from sglang_kevlar.worker.scheduler import KevlarScheduler

    folder, run_batch, write = Path(os.environ[FOLDER]), KevlarScheduler.run_batch, PoolRows.write

    def run_or_crash(scheduler, batch, *args, **options):
        for req in batch.reqs:
            if req.sampling_params.max_new_tokens == NEW_TOKENS and len(req.output_ids) >= KILL_AT_TOKENS:
                _crash_if_ordered(folder, req)
        return run_batch(scheduler, batch, *args, **options)

    def write_and_blank(rows, slots, *args, **options):
        write(rows, slots, *args, **options)
        order = folder / f"{os.getpid()}.blank"
        # Wrong KV of a draft model changes no output.
        for part in (part for part in rows.description.parts if not part.is_draft):
            (folder / f"{part.name}.promoted").touch()
            if order.exists() and order.read_text() == part.name:
                for buffer in part.buffers:
                    buffer[slots // part.row_slots] = 0

    KevlarScheduler.run_batch, PoolRows.write = run_or_crash, write_and_blank


def _crash_if_ordered(folder: Path, req) -> None:
    if (folder / RAISE).exists():
        (folder / RAISE).unlink()
        raise RuntimeError("planted")
    try:
        killed = (folder / KILL).rename(folder / KILLED)  # only one rank succeeds
    except FileNotFoundError:
        return
    killed.write_text(json.dumps(req.spec_correct_drafts_histogram))
    os.kill(os.getpid(), signal.SIGKILL)
