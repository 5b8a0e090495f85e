"""SGLang's real CUDA imports and flag resolution, with a stub driver and mocked GPUs. `-s` prints the outcomes."""

from __future__ import annotations

import json
import warnings
from collections import Counter
from pathlib import Path

import pytest

from kevlar_testing.cuda_stub.environment import CudaEnvironment
from kevlar_testing.cuda_stub.mocked_gpus import GPUS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(7200)]

PROGRAMS = Path(__file__).with_name("programs")


@pytest.fixture(scope="module")
def cuda() -> CudaEnvironment:
    environment = CudaEnvironment()
    if environment.substitutes:
        warnings.warn(f"The package index lacks pins: {environment.substitutes}", stacklevel=1)
    return environment


def test_no_import_of_the_fork_server_initialises_the_driver(cuda, tmp_path):
    done = cuda.run(PROGRAMS / "import_in_fork_server.py", str(tmp_path))
    assert done.returncode == 0, done.stderr[-3000:]
    during, after = done.stderr.split("the imports have ended")
    assert "stub driver: cuInit" in after and "stub driver: cuInit" not in during
    assert json.loads(done.stdout.splitlines()[-1]) == {"unfit": None, "moved": [], "has_flashinfer": True}


@pytest.mark.parametrize("hardware", GPUS)
def test_each_cookbook_command_is_prepared_and_gets_a_layout_or_a_reason_without_one_gpu(cuda, tmp_path, hardware):
    done = cuda.run(PROGRAMS / "prepare_cookbook.py", hardware, str(tmp_path))
    (tmp_path / "outcomes").write_text(done.stdout)
    assert done.returncode == 0, done.stderr[-3000:]
    rows = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    counts = Counter()
    for row in rows:
        outcome = row.get("layout") or next((key for key in ("reason", "refused") if key in row), "prepared")
        counts[outcome] += len(row["commands"])
    print(counts)
    assert [row for row in rows if "error" in row] == []
    assert all(row.get("ranks", 0) < 8 and row.get("transport", "cpu") == "cpu" for row in rows)
    # SGLang refuses some flags for the stand-in models, or for another vendor's GPU. We refuse one feature.
    reasons = {why for row in rows for why in row.get("refused", ())}
    assert all(why.startswith(("SGLang refuses", "cannot load the model")) or "--uocr-" in why for why in reasons), (
        reasons
    )
    assert counts["refused"] < counts.total() / 10
