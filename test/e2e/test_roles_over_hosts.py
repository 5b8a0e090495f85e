"""PD disaggregation with the prefill and the decode group on separate hosts, also when either group crashes.

Each host is a network namespace (`net.hosts`) with its own shared memory.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from kevlar_testing.e2e.handoffs import LONG, TRANSFER, check_handed_over, kill_after_handoff
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import flush, run_all
from kevlar_testing.net.hosts import Hosts, unavailable
from sglang_kevlar.kv import transport

pytestmark = [pytest.mark.gate, pytest.mark.skipif(bool(reason := unavailable()), reason=str(reason))]


def check(models: Path, directory: Path, prompts: str, *flags: str, recomputed: int) -> None:
    """``prompts``: the prefill host. The server's own group is on the first host; the second host joins."""
    work = ["prefill", "decode"] if prompts == "first" else ["decode", "prefill"]
    with Hosts("first", "second") as hosts:
        cluster = Cluster(directory, hosts["first"])
        own = (*cluster.listen, *(("--prefill-groups", "1") if prompts == "first" else ()), *flags)
        server = Server(models / "llama-f32", directory / "log", *own, groups=1, host=hosts["first"])
        other = None
        try:
            server.wait_ready(1)
            expected = run_all(server, LONG)
            flush(server)
            joins = ("--prefill",) if prompts == "second" else ()
            other = cluster.join("other", *joins, host=hosts["second"], private_shm=True)
            other.wait_ready(server)
            server.wait(lambda s: [group["work"] for group in s["groups"]] == work, "roles", 30)
            check_handed_over(server, LONG, expected, recomputed)
            for victim in (0, 1):
                server.wait_ready(2)
                kill_after_handoff(server, LONG, expected, victim, work.index("decode"))
        finally:
            if other is not None:
                other.stop()
            server.stop()


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "prompts",
    ["first", pytest.param("second", marks=pytest.mark.slow)],
)
def test_handoff_across_hosts_by_kv_replication(models: Path, tmp_path: Path, prompts: str) -> None:
    check(models, tmp_path, prompts, recomputed=64)


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("prompts", ["first", "second"])
def test_handoff_across_hosts_by_sglangs_kv_transfer(models: Path, tmp_path: Path, prompts: str) -> None:
    try:
        transport.require("mooncake")
    except transport.TransportError as error:
        pytest.skip(str(error))
    check(models, tmp_path, prompts, *TRANSFER, recomputed=32)
