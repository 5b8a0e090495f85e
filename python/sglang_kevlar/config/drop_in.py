"""How the processes of a launch know that it has started in place of SGLang's server (`sglang_kevlar.drop_in`)."""

from __future__ import annotations

import contextlib
import json
import os
import sys

#: Set to 1 for such a launch. ``SGLANG_KEVLAR_REPLACE`` cannot tell, because our own commands see it too.
ENVIRONMENT = "SGLANG_KEVLAR_DROP_IN"
#: Names the file for the launch's status messages (`runtime.processes.status`), if SGLang's server follows a refusal.
STATUS_ENVIRONMENT = "SGLANG_KEVLAR_DROP_IN_STATUS"


def is_active() -> bool:
    return os.environ.get(ENVIRONMENT) == "1"


def report_refusal(problem: str) -> None:
    """Say why the launch is refused. That is an error, unless SGLang's server starts next."""
    if path := os.environ.get(STATUS_ENVIRONMENT):
        with contextlib.suppress(OSError), open(path, "a", encoding="utf-8") as status:
            print(json.dumps({"status": "failed", "cause": problem}), file=status)
            return
    print(f"sglang-kevlar: error: {problem}", file=sys.stderr, flush=True)
