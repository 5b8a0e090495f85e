"""The packages of `sglang_kevlar`, by layer."""

from __future__ import annotations

FEATURES = ["kv", "weights", "cluster", "siblings", "streams", "integrity", "router", "rank_reuse", "devices"]
