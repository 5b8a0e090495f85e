"""The default setup with a model of real size: `benchmark/gpu_defaults`, which also judges what it measures."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from kevlar_testing.paths import REPOSITORY


@pytest.mark.gpu(1)
@pytest.mark.timeout(1800)
def test_no_response_is_lost_or_wrong_and_no_alarm_is_false():
    import torch

    if torch.cuda.get_device_properties(0).total_memory < 130 << 30:
        pytest.skip("two replicas of 8B with their pools need a GPU of 130 GiB")
    with subprocess.Popen([sys.executable, REPOSITORY / "benchmark/gpu_defaults/run.py"]) as benchmark:
        try:
            assert benchmark.wait() == 0
        finally:
            benchmark.send_signal(signal.SIGTERM)  # it stops its servers
            benchmark.wait()
