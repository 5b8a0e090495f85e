"""The optional features that --disable-features accepts, and why an operator may need to switch each off.

A name belongs here if it is the escape from code that is little tested on GPUs, or a remedy that a guide gives. The
other features of `upstream.contract.OPTIONAL` are off only if SGLang has changed what they depend on.
"""

from __future__ import annotations

from collections.abc import Sequence

_LITTLE_TESTED = "is little tested on GPUs"

#: In the order of the flag reference, where neighbours with the same reason share a row.
REASONS = {
    **dict.fromkeys(
        ("kv-reuse", "kv-replication", "kv-promotion", "kv-copy-kernel", "persistent-kv", "forced-decode"),
        f"Saving and restoring KV {_LITTLE_TESTED}. The first name includes the others",
    ),
    "kv-transfer": f"SGLang's KV transfer between our replicas {_LITTLE_TESTED}",
    **dict.fromkeys(("reset", "warm-standby", "weight-daemons"), f"This way to restart {_LITTLE_TESTED}"),
    **dict.fromkeys(
        ("sampling-guard", "sampling-kernel", "logit-processor-guard", "exact-speculation"),
        f"It changes SGLang's sampling, and {_LITTLE_TESTED}",
    ),
    **dict.fromkeys(
        ("self-check", "audits", "known-answer-audit", "kv-audit"),
        f"It runs forward passes of its own, and {_LITTLE_TESTED}",
    ),
    **dict.fromkeys(("streams-first", "capacity-reports"), f"It runs in the scheduler's loop, and {_LITTLE_TESTED}"),
    "profiler-guard": f"It wraps SGLang's profiler, and {_LITTLE_TESTED}",
    "adapter-check": f"It may refuse a LoRA adapter that a GPU's kernels can serve, and {_LITTLE_TESTED}",
    "slow-grammar-guard": "It aborts a request whose grammar is slow, even if you would wait for it",
    "batch-limit": "It may limit batches for crashes that load has not caused",
    "stuck-watch": "It may restart a scheduler that is right to admit no request",
    "weights-guard": "It prevents the reuse of KV for weights from an object store, even if they never change",
}


def problem(names: Sequence[str]) -> str | None:
    """The validator of the flag."""
    unknown = [name for name in names if name not in REASONS]
    return f"has no feature {unknown[0]!r}; choose from {' '.join(REASONS)}" if unknown else None
