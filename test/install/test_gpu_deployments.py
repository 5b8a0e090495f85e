"""The documented GPU deployments serve: frontends without a GPU, and replicas on mocked GPUs (`cuda_stub.pods`)."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import cycle
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.cuda_stub import deployments
from kevlar_testing.cuda_stub.deployments import DEPLOYMENTS, OnLoopback
from kevlar_testing.cuda_stub.environment import CudaEnvironment
from kevlar_testing.cuda_stub.mocked_gpus import GPUS, HARDWARE
from kevlar_testing.cuda_stub.pods import Launch, Pods
from kevlar_testing.e2e.frontends import greedy, outputs
from kevlar_testing.fakes.cloud_stand_in import Cloud
from kevlar_testing.waiting import eventually
from render_manifests import HELM, TOOLS
from sglang_kevlar.config.plan import EXIT_CONFIG

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(
        HELM is None or not (TOOLS / "kubectl").exists(), reason="no Helm or kubectl: tools/cluster/install.sh api"
    ),
]

START_TIMEOUT_S = 900.0
KEY = {"Authorization": f"Bearer {deployments.API_KEY}"}


@pytest.fixture(scope="module")
def pods(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Pods:
    pods = Pods(CudaEnvironment(), tmp_path_factory.mktemp("pods"))
    pods.put_on_hub(models / "llama-f32", deployments.HUB_MODEL)
    return pods


@pytest.fixture
def cloud() -> Iterator[Cloud]:
    with closing(Cloud()) as cloud:
        yield cloud


def wait_until_all_serve(frontend: Launch, url: str, replicas: list[Launch], peers: int) -> None:
    def serve() -> bool:
        assert all(replica.process.poll() is None for replica in replicas), logs()
        if not (frontend.get(f"{url}/ready") and (response := frontend.get(f"{url}/kevlar/status", KEY))):
            return False
        status = response.json()
        ready = sum(group["state"] == "ready" for group in status["groups"])
        return ready == len(replicas) and str(status.get("frontends")).count("'current'") >= peers

    def logs() -> str:
        return "\n".join(launch.log_end() for launch in (frontend, *replicas))

    eventually(serve, START_TIMEOUT_S, logs)


def assert_stream_survives_a_kill(url: str) -> None:
    request, killed = greedy(0, 1000), list[int]()
    with httpx.Client(headers=KEY, timeout=300) as client:

        def kill_its_rank(output: dict[str, Any]) -> None:
            if not killed:
                groups = client.get(f"{url}/kevlar/status").json()["groups"]
                killed.append(max(groups, key=lambda group: group["running"])["pids"]["ranks"][0])
                os.kill(killed[0], signal.SIGKILL)

        expected = outputs(client, url, request)
        resumed = outputs(client, url, request, kill_its_rank)
    assert resumed["output_ids"] == expected["output_ids"]
    assert resumed["meta_info"]["kevlar"]["redirects"] == 1


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_a_stream_fails_over_between_replicas_on_two_gpu_types(name, pods, cloud, models, tmp_path) -> None:
    deployment = DEPLOYMENTS[name]()
    assert all(pod.has_gpu != pod.is_frontend for pod in deployment)
    here, hardware = OnLoopback(deployment, models / "llama-f32", tmp_path, cloud.url), cycle(GPUS)
    frontends, replicas = {}, []
    with ExitStack() as running:
        # Frontends stop first, because the last replica would keep serving them.
        for pod in sorted(deployment, key=lambda pod: pod.is_frontend):
            variables = here.variables(pod) | ({HARDWARE: next(hardware)} if pod.has_gpu else {})
            launch = running.enter_context(pods.run(here.arguments(pod), variables, tmp_path / f"{pod.name}.log"))
            if pod.is_frontend:
                frontends[f"http://{pod.address}:{here.http_port}"] = launch
            else:
                replicas.append(launch)
        for url, frontend in frontends.items():
            wait_until_all_serve(frontend, url, replicas, peers=len(frontends) - 1)
        assert httpx.get(f"{url}/server_info", headers=KEY, timeout=60).json()["device"] == "cuda"
        assert_stream_survives_a_kill(url)


@pytest.mark.parametrize("name", ["chart", "compose"])
def test_a_replica_that_sees_no_gpu_exits_and_names_the_cause(name, pods, cloud, models, tmp_path) -> None:
    deployment = DEPLOYMENTS[name]()
    here = OnLoopback(deployment, models / "llama-f32", tmp_path, cloud.url)
    replica, frontend = (next(pod for pod in deployment if pod.has_gpu is has_gpu) for has_gpu in (True, False))
    with (
        pods.run(here.arguments(frontend), here.variables(frontend), tmp_path / "frontend.log"),
        pods.run(here.arguments(replica), here.variables(replica), tmp_path / "replica.log") as launch,
    ):
        assert launch.process.wait(START_TIMEOUT_S) == EXIT_CONFIG, launch.log_end()
    assert "this replica has no GPU: NVIDIA's driver is not visible" in launch.log_end()
