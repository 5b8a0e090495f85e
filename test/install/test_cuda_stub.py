"""SGLang's real CUDA imports and flag resolution, with a stub driver and mocked GPUs. `-s` prints the outcomes."""

from __future__ import annotations

import json
import warnings
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from kevlar_testing.cuda_stub.environment import CudaEnvironment
from kevlar_testing.cuda_stub.mocked_gpus import GPUS
from kevlar_testing.cuda_stub.pods import Pods
from kevlar_testing.fakes.cluster_world import mock_replica
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar.config.configuration import Configuration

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


@pytest.fixture(scope="module", params=GPUS)
def rows(cuda, request, tmp_path_factory) -> list[dict]:
    """The outcome of each distinct command of the cookbook for this hardware."""
    folder = tmp_path_factory.mktemp(request.param)
    done = cuda.run(PROGRAMS / "prepare_cookbook.py", request.param, str(folder))
    (folder / "outcomes").write_text(done.stdout)
    assert done.returncode == 0, done.stderr[-3000:]
    return [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]


def test_each_cookbook_command_is_prepared_and_gets_a_layout_or_a_reason_without_one_gpu(rows):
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


def wait_for_frontend_of(replica: dict, pods: Pods, log: Path) -> None:
    """Start a frontend without a GPU with the replica's flags. A mock joins it with the replica's configuration."""
    port, at = free_port(), f"127.0.0.1:{free_port()}"
    own = ["--worker-groups=0", f"--listen={at}", "--host=127.0.0.1", f"--port={port}"]
    own += ["--skip-server-warmup", "--next-epoch=off"]  # the mock generates nothing; a standby would only cost time
    configuration = msgspec.convert(replica["configuration"], Configuration)
    with (
        mock_replica(at, configuration) as refusals,
        pods.run(["-m", "sglang_kevlar.launch_server", *replica["argv"], *own], replica["variables"], log) as frontend,
    ):
        eventually(lambda: refusals() or frontend.get(f"http://127.0.0.1:{port}/ready"), 600, frontend.log_end)
        assert not refusals()


def test_a_frontend_without_a_gpu_gets_ready_for_each_cookbook_command_that_sglang_accepts(cuda, rows, tmp_path):
    pods, failures = Pods(cuda, tmp_path), {}
    accepted = [row for row in rows if "replica" in row]
    for number, row in enumerate(accepted):
        try:
            wait_for_frontend_of(row["replica"], pods, tmp_path / f"{number}.log")
        except AssertionError as failure:
            failures[number] = row["commands"][0], str(failure)[-1000:]
    print(f"{len(accepted)} frontends, for {sum(len(row['commands']) for row in accepted)} commands")
    assert accepted and failures == {}
