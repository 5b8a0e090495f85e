"""A real frontend without a GPU, and mock replicas that join with the values that SGLang resolves on GPUs.

test/install/test_gpu_deployments.py does the same with the CUDA packages and the commands of the deployments.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import msgspec
import pytest

from kevlar_testing import warm
from kevlar_testing.fakes.cluster_world import mock_replica
from kevlar_testing.paths import UNIT_PROGRAMS
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar import demo
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import LaunchPlan, Paths

pytestmark = pytest.mark.gate

MODEL = Path(demo.__file__).with_name("model")
HOPPER = {"device": "cuda", "attention_backend": "fa3", "sampling_backend": "flashinfer", "chunked_prefill_size": 8192}
BLACKWELL = HOPPER | {"attention_backend": "trtllm_mha", "page_size": 64, "chunked_prefill_size": 16384}
TIMEOUT_S = 240.0


def replicas(model: Path, *common_flags: str, **cases: tuple[list[str], dict[str, object]]) -> dict[str, Configuration]:
    """Each case has flags of its own, and its GPU's decisions. All have the seed that another frontend has drawn."""
    common = ["--model-path", str(model), "--random-seed", "123", *common_flags]
    described = json.dumps([([*common, *flags], decided) for flags, decided in cases.values()])
    done = warm.program(UNIT_PROGRAMS / "describe_mock_replicas.py", described)
    assert done.returncode == 0, done.stderr
    lines = [line for line in done.stdout.splitlines() if line.startswith("{")]
    return {name: msgspec.json.decode(line, type=Configuration) for name, line in zip(cases, lines, strict=True)}


class Frontend:
    def __init__(self, folder: Path) -> None:
        self.port, self.address = free_port(), f"127.0.0.1:{free_port()}"
        self.log, self.run_dir = folder / "log", folder / "run"

    @contextmanager
    def running(self, model: Path, *flags: str) -> Iterator[None]:
        command = [sys.executable, "-m", "sglang_kevlar.launch_server", f"--model-path={model}", *flags]
        command += ["--worker-groups=0", f"--listen={self.address}", f"--port={self.port}", f"--run-dir={self.run_dir}"]
        command += ["--skip-server-warmup", "--next-epoch=off"]
        with self.log.open("wb") as output:
            self._process = warm.popen(command, stdout=output, stderr=output, env=os.environ)
        try:
            yield
        finally:
            self._process.terminate()
            self._process.wait(TIMEOUT_S)

    def wait_until_served_by(self, *names: str) -> None:
        def serve() -> bool:
            assert self._process.poll() is None, self.log.read_text()
            with suppress(httpx.TransportError):
                groups = httpx.get(f"http://127.0.0.1:{self.port}/kevlar/status", timeout=60, verify=False).json()[
                    "groups"
                ]
                return {group["name"] for group in groups if group["state"] == "ready"} == set(names)
            return False

        eventually(serve, TIMEOUT_S, self.log.read_text)

    def refusal_of(self, configuration: Configuration) -> str:
        with mock_replica(self.address, configuration, "refused") as refusals:
            return eventually(refusals, TIMEOUT_S, self.log.read_text)[0]


def test_replicas_on_two_gpu_types_serve_a_model_that_the_frontends_host_could_not_run(tmp_path_factory) -> None:
    folder = tmp_path_factory.mktemp("gpu")
    frontend, model = Frontend(folder), shutil.copytree(MODEL, folder / "model")
    config = json.loads((model / "config.json").read_text()) | {"quantization_config": {"quant_method": "mxfp4"}}
    (model / "config.json").write_text(json.dumps(config))
    needs_gpu = "--moe-a2a-backend=megamoe"  # SGLang checks this before it reads the model
    replica = replicas(
        model,
        needs_gpu,
        hopper=([], HOPPER),
        blackwell=([], BLACKWELL),
        other_flags=(["--reasoning-parser", "qwen3"], HOPPER),
        fp8_cache=([], BLACKWELL | {"kv_cache_dtype": "fp8_e4m3"}),
        cpu=([], {}),
    )
    assert replica["hopper"].tensor_format != replica["blackwell"].tensor_format
    with frontend.running(model, "--device=cuda", needs_gpu):
        assert "reasoning_parser: not set here" in frontend.refusal_of(replica["other_flags"]), "not even as the first"
        with mock_replica(frontend.address, replica["hopper"], "hopper"):
            frontend.wait_until_served_by("hopper")
            with mock_replica(frontend.address, replica["blackwell"], "blackwell"):
                frontend.wait_until_served_by("hopper", "blackwell")
            assert "kv_cache_dtype: 'auto' here, 'fp8_e4m3' there" in frontend.refusal_of(replica["fp8_cache"])
            assert "device: 'cuda' here, 'cpu' there" in frontend.refusal_of(replica["cpu"])
        assert read_json(Paths(str(frontend.run_dir)).plan, LaunchPlan).on_device
    assert all(f"'{name}': {value!r}" in frontend.log.read_text() for name, value in HOPPER.items()), "its server_args"
