"""A server whose passes and KV copies last as long as those of Llama 3.1 8B on an H100, times `SLOWDOWN`.

A CPU cannot compute contexts of 32,000 tokens in time, so each token stands for `SCALE` tokens of that model.
"""

from __future__ import annotations

import json
from pathlib import Path

from kevlar_testing import warm
from kevlar_testing.e2e.server import Server
from sglang_cpu import pacing
from sglang_kevlar.shadow_sizing import token_bytes

SCALE, SLOWDOWN = 8, 8
#: contexts of 32,000 tokens that a replica holds
PLACES = 10
CONTEXT_TOKENS = 32_000 // SCALE


def serve(model: Path, log: Path, bytes_per_s: float, *more_flags: str) -> Server:
    """``model``: in float32."""
    real, tiny_bytes = pacing.Pace(), token_bytes(json.loads((model / "config.json").read_text()), 4, 1, 1).rank
    pace = f"slowdown={SLOWDOWN},load_s=0.1,flops_per_s=500e12,bytes_per_s=2.7e12,parameters={SCALE * real.parameters}"
    pace += f",kv_bytes_per_token={SCALE * real.kv_bytes_per_token}"
    pace += f",attention_flops_per_pair={SCALE**2 * real.attention_flops_per_pair}"
    env = {warm.BROKEN: "paced_copies", "KEVLAR_TEST_COPIES": f"{bytes_per_s} {tiny_bytes} {SCALE}"}
    env |= {pacing.VARIABLE: pace, pacing.REPORT_VARIABLE: str(log.parent)}
    link_mb_s = bytes_per_s * tiny_bytes / (SCALE * real.kv_bytes_per_token) / SLOWDOWN / 1e6
    flags = ["--keep-kv", "off", "--sleep-on-idle", "--shadow-bandwidth", str(link_mb_s), "--audit-share", "0"]
    flags += ["--context-length", str(40_960 // SCALE), "--chunked-prefill-size", str(8192 // SCALE)]
    flags += ["--max-running-requests", str(PLACES), "--max-total-tokens", str(PLACES * 40_960 // SCALE)]
    return Server(model, log, *flags, *more_flags, env=env)
