"""The rank process, up to where SGLang takes over."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest
from sglang.srt.disaggregation import kv_events

from kevlar_testing import warm
from sglang_kevlar.worker import replicas

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
AHEAD = PROGRAMS / "print_standby_oom_scores.py"

INTERVAL = PROGRAMS / "print_stream_interval.py"


@pytest.mark.skipif(importlib.util.find_spec("sglang") is None, reason="SGLang is not installed")
def test_a_non_streaming_request_sends_no_output_before_it_finishes() -> None:
    done = warm.python(INTERVAL, env=os.environ | {"SGLANG_FORCE_STREAM_INTERVAL": "50"})
    assert done.returncode == 0, done.stderr[-3000:]
    assert int(done.stdout.splitlines()[-1]) > 10**9


def test_the_oom_killer_prefers_a_warm_standby_to_serving_ranks(tmp_path: Path) -> None:
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run([sys.executable, AHEAD], env=environment, capture_output=True, text=True, timeout=60)
    before, *said, after = done.stdout.splitlines()
    assert said == ["1000", "{'status': 'waits', 'epoch': 2}", "1000"] and after == before, done.stderr[-3000:]


def test_every_kv_cache_publishes_its_events_on_its_own_port() -> None:
    both = [replicas.port_offset(2, part, group) for group in range(3) for part in range(2)]
    assert both == list(range(6))
    upstream = kv_events.select_kv_publisher_dp_rank
    assert [replicas.port_offset(1, 0, group) for group in range(3)] == [upstream(1, 0, group) for group in range(3)]
    assert [replicas.port_offset(4, part, None) for part in range(4)] == [upstream(4, part, None) for part in range(4)]
