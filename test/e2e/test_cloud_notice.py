"""Spot preemption: a mock cloud on loopback reclaims a group's machine, and the group's streams migrate."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.fakes.cloud_stand_in import Cloud

pytestmark = pytest.mark.gate

ITEM = "GET /computeMetadata/v1/instance/preempted"
HEADER = ("Metadata-Flavor", "Google")
#: half of the streams go to each group
STREAMS = 50
#: tokens of context of each stream, in the second test
CONTEXT = int(os.environ.get("KEVLAR_CONTEXT", "8000"))
#: bandwidth limit of KV replication to the other group, in MB/s; 0: no limit
LINE = os.environ.get("KEVLAR_LINE", "0")


@pytest.mark.timeout(900)
def test_streams_migrate_off_a_preempted_machine(models: Path, tmp_path: Path) -> None:
    cloud, cluster = Cloud(), Cluster(tmp_path)
    cloud.items = {ITEM: (HEADER, "FALSE")}
    server = Server(models / "llama-f32", tmp_path / "log", *cluster.listen, groups=1)
    spot = cluster.join("spot", "--cloud-notices", f"google={cloud.url}")
    try:
        spot.wait_ready(server)
        server.wait_ready(2)
        cases = [
            native(f"stream {number}", prompt=f"class Node{number}:", sampling={"max_new_tokens": 200})
            for number in range(STREAMS)
        ]
        streams = Streams(server, cases)
        streams.wait(10)
        began, here = time.monotonic(), spot.group(server)["running"]
        cloud.items = {ITEM: (HEADER, "TRUE")}
        server.wait(lambda status: all(group["name"] != "spot" for group in status["groups"]), "group that has left")
        print(f"{here} streams left {time.monotonic() - began:.1f} s after the notice")
        assert here, "the group had no stream"
        answers = streams.answers()
        assert server.status()["failovers"][-1]["kind"] == "left"
        expected = [case.run(server.url) for case in cases[:5]]
        assert [reference.difference(answer) for reference, answer in zip(expected, answers, strict=False)] == [
            None
        ] * 5
        assert all(answer.done and not answer.error and len(answer.token_ids[0]) == 200 for answer in answers)
        assert spot.process.poll() is None, "it waits for the end of its machine"
    finally:
        try:
            spot.stop()
        finally:
            server.stop()
            cloud.close()


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_long_contexts_resume_on_a_standby_with_replicated_kv(models: Path, tmp_path: Path) -> None:
    cloud, cluster = Cloud(), Cluster(tmp_path)
    cloud.items = {ITEM: (HEADER, "FALSE")}
    room = ("--max-total-tokens", str(STREAMS * (CONTEXT + 1000)), "--max-running-requests", str(STREAMS))
    server = Server(models / "llama-f32", tmp_path / "log", *cluster.listen, *room, groups=0)
    spot = cluster.join("spot", "--cloud-notices", f"google={cloud.url}", "--shadow-bandwidth", LINE)
    standby = cluster.join("standby", "--standby")
    cases = [request(tokens(CONTEXT, number), 120) for number in range(STREAMS)]
    try:
        spot.wait_ready(server)
        standby.wait_ready(server)
        server.wait_ready(1)
        expected = [case.run(server.url) for case in cases[:2]]
        streams = Streams(server, cases, silence=1800)
        streams.wait(5, patience=1800)
        began = time.monotonic()
        server.wait(
            lambda status: all(
                g["shadow"]["lag_tokens"] < STREAMS * 100 for g in status["groups"] if g["name"] == "spot"
            ),
            "copies of all contexts",
            900,
        )
        print(f"{time.monotonic() - began:.1f} s later there were copies")
        assert spot.group(server)["running"] == STREAMS and not streams.moved()
        began = time.monotonic()
        cloud.items = {ITEM: (HEADER, "TRUE")}
        while streams.moved() < STREAMS:
            assert time.monotonic() - began < 60, f"{streams.moved()} streams have moved"
            time.sleep(0.01)
        took = time.monotonic() - began
        failover = server.status()["failovers"][-1]
        print(f"{STREAMS} streams of {CONTEXT} tokens had their next token {took:.1f} s after the notice: {failover}")
        later = native("later").run(server.url, timeout=600)
        assert later.done and not later.error, "no group takes new requests"
        answers = streams.answers()
        assert [one.difference(other) for one, other in zip(expected, answers, strict=False)] == [None] * 2
        assert all(answer.done and not answer.error and len(answer.token_ids[0]) == 120 for answer in answers)
        assert took < 10
    finally:
        try:
            spot.stop()
            standby.stop()
        finally:
            server.stop()
            cloud.close()
