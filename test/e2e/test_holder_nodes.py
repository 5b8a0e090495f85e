"""Real siblings choose their KV holders by the nodes and zones that their environment names."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from kevlar_testing.e2e.pods import KevlarPod, wait_for_kv_holder, wait_for_siblings
from kevlar_testing.ports import free_port
from sglang_kevlar.config import keys

pytestmark = pytest.mark.slow

NODES_AND_ZONES = [("one", "east"), ("one", "east"), ("two", "east"), ("three", "west")]


def holders_in(status: dict) -> list[tuple[str, str]]:
    return [(row["host"], row["zone"]) for row in status["siblings"]["borrows_from"] if row["holds_kv"]]


def test_each_copy_goes_to_another_node_of_its_zone(models: Path, tmp_path: Path) -> None:
    ports = [free_port() for _ in NODES_AND_ZONES]
    common = {"SGLANG_KEVLAR_SIBLINGS": ",".join(f"127.0.0.1:{port}" for port in ports)}
    common[keys.ENVIRONMENT] = keys.generate()
    with contextlib.ExitStack() as stack:
        pods = []
        for port, (node, zone) in zip(ports, NODES_AND_ZONES, strict=True):
            env = {**common, "SGLANG_KEVLAR_HOST_LABEL": node, "SGLANG_KEVLAR_ZONE": zone}
            pods.append(KevlarPod(models / "llama-f32", tmp_path / str(port), "--enable-metrics", env=env, port=port))
            stack.callback(pods[-1].stop)
        wait_for_siblings(pods)
        for pod, node in zip(pods, ("two", "two", "one"), strict=False):
            pod.server.wait(lambda status, node=node: holders_in(status) == [(node, "east")], "its holder", 60)
            wait_for_kv_holder(pod.server)
        alone = pods[3].server
        assert holders_in(alone.status()) == [] and alone.group(0)["host"] == "three"
        assert "It stays in zone west" in alone.log.read_text()
        alone.wait(lambda _: "No sibling is in zone west" in alone.log.read_text(), "the warning", 60)

        assert 'sglang_kevlar_group_host{group="0",host="three"} 1.0' in alone.get("/metrics").text
        states = [pod.server.status()["siblings"]["protection"] for pod in pods]
        assert states == ["protected", "protected", "protected", "no_kv_holder"]
        alone.wait(lambda _: "KV cache is not protected" in alone.log.read_text(), "the line on its protection", 60)
        assert "This server is protected" not in alone.log.read_text()
        alone.wait(lambda _: "This server is protected" in pods[0].log.read_text(), "the first pod's line", 60)
        pods[3].kill_rank()
        assert alone.wait(lambda status: status["failovers"], "a failover", 60)["failovers"][0]["host"] == "three"
