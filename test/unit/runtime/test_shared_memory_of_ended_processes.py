"""Which files in /dev/shm are removed for the processes of a launch that have ended."""

import os
import subprocess
from pathlib import Path

import pytest

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime.processes.linux import identify
from sglang_kevlar.runtime.processes.process import record
from sglang_kevlar.runtime.processes.run_dir import end_recorded


@pytest.mark.parametrize(("name", "stays"), [("g0.daemon0.1", False), ("g0.rank0.1", True), ("frontend", True)])
def test_pytorchs_shared_memory_is_removed_only_for_a_daemon(tmp_path, name, stays):
    paths = Paths(str(tmp_path))
    os.makedirs(paths.processes)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        record(paths.processes, name, identify(process.pid))
    shared = Path(f"/dev/shm/torch_{process.pid}_1_0")
    shared.touch()
    try:
        assert end_recorded(paths)
        assert shared.exists() is stays
    finally:
        shared.unlink(missing_ok=True)
