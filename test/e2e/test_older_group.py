"""A worker group that runs version 0.1.0 joins today's frontend, as during the upgrade of a cluster."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.old_source import export_source
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens
from kevlar_testing.release_lines import only_on

#: the last commit of 0.1.0, before the packages and classes had their present names
OLD_COMMIT = "b1a0a0e19631ccb0fa1e10afe7b06c5b139d694e"

pytestmark = [pytest.mark.slow, only_on("v0_5", "version 0.1.0 does not run on SGLang 1.0")]


@pytest.mark.timeout(900)
def test_streams_migrate_from_the_older_group_and_to_it(models: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    with Server(models / "llama-f32", tmp_path / "log", *cluster.listen, groups=1) as server:
        cases = [request(tokens(length, length), 300) for length in (40, 300, 100, 200)]
        expected = run_all(server, cases)
        old = cluster.join("old", env={"PYTHONPATH": str(export_source(OLD_COMMIT, tmp_path))})
        try:
            old.wait_ready(server)
            assert old.group(server)["version"] == "0.1.0"
            old_id = old.group(server)["id"]
            for victim, survivor in ((old_id, 0), (0, old_id)):
                server.wait_ready(2)
                # All streams begin on the victim.
                httpx.post(f"{server.url}/kevlar/groups/{survivor}/drain", timeout=60).raise_for_status()
                streams = Streams(server, cases)
                streams.wait(20)
                httpx.post(f"{server.url}/kevlar/groups/{survivor}/undrain", timeout=60).raise_for_status()
                os.kill(server.pid(victim, "rank"), signal.SIGKILL)
                responses = streams.answers()
                assert_same(expected, responses)
                assert all(response.redirects == 1 for response in responses)
        finally:
            old.stop()
