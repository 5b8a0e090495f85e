"""Runs verl's rollouts on SGLang-Kevlar: set ``VERL_USE_EXTERNAL_MODULES=sglang_kevlar.rollouts.verl``.

verl imports this module in each of its processes, which registers these classes for ``rollout.name=sglang``.
"""

from __future__ import annotations

from typing import Any

from verl.workers.rollout import base
from verl.workers.rollout.replica import RolloutReplicaRegistry

from sglang_kevlar.runtime import engine_required


def _load() -> Any:
    # Import lazily: this imports SGLang, which most of verl's processes do not need.
    engine_required.raise_without_engine()
    from sglang_kevlar.rollouts.verl_replica import KevlarReplica

    return KevlarReplica


RolloutReplicaRegistry.register("sglang", _load)
base._ROLLOUT_REGISTRY["sglang", "async"] = "sglang_kevlar.rollouts.verl_replica.ServerAdapter"
