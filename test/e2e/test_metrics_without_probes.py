"""What the server does by itself changes none of SGLang's metrics of traffic, and /metrics stays bounded."""

from __future__ import annotations

import re
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import LONG_PROMPT, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.speculation import command_line
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import flush, request, tokens

#: SGLang's metrics that follow the time and memory of a process, or this test's own HTTP requests
NO_TRAFFIC = re.compile(
    r"sglang:(http_|scheduler_|process_cpu|startup_|weight_|\w*(usage|used|available|evictable|free)\w*\{)"
)


def traffic(server: Server) -> dict[str, str]:
    """SGLang's counters and histograms."""
    lines = server.get("/metrics", timeout=60).text.splitlines()
    samples = (line.rsplit(" ", 1) for line in lines if re.match(r"sglang:\w+_(total|count|sum)\{", line))
    return {name: value for name, value in samples if float(value) and not NO_TRAFFIC.match(name)}


def post(server: Server, path: str) -> httpx.Response:
    response = httpx.post(server.url + path, json={}, timeout=180)
    assert response.is_success, response.text
    return response


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_probes_sleep_crashes_and_unknown_paths_leave_no_trace_in_the_metrics(
    models: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    directory = tmp_path_factory.mktemp("metrics")
    flags = ("--enable-metrics", "--run-dir", str(directory / "r"))
    with Server(models / "llama-f32", directory / "log", *flags, groups=1) as server:

        def wait_for_standby() -> None:
            server.wait_ready()
            server.wait(lambda status: status["groups"][0]["next_epoch"] == "ready", "a warm standby")

        def audit() -> set[str]:
            return {row["result"] for row in post(server, "/kevlar/audit").json()["audits"]}

        native("client", prompt=LONG_PROMPT).run(server.url)
        wait_for_standby()
        assert server.get("/health_generate", timeout=60).is_success  # the client's last batch has been reported
        before = traffic(server)
        assert any("realtime_tokens" in name for name in before)
        server.wait(lambda _: audit() == {"healthy"}, "a conclusive audit")
        for _ in range(3):
            server.kill(0)
            wait_for_standby()
            assert server.get("/health_generate", timeout=60).is_success
        assert traffic(server) == before
        assert {re.sub(r"\d", "", file.name) for file in (directory / "r" / "metrics").glob("[ch]*.db")} == {
            "counter_slot.db",
            "histogram_slot.db",
        }

        post(server, "/release_memory_occupation")
        post(server, "/resume_memory_occupation")
        server.wait(lambda _: "healthy" in audit(), "a conclusive audit after the sleep", 60)

        assert server.get("/no-such-path").status_code == 404
        metrics = server.get("/metrics", timeout=60).text
        assert "no-such-path" not in metrics and 'endpoint="unmatched"' in metrics


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_an_audit_that_shares_a_clients_batches_adds_no_tokens_drafts_or_flops(models: Path, tmp_path: Path) -> None:
    flags = ("--enable-metrics", "--enable-mfu-metrics", *command_line(models, "STANDALONE"))
    case, names = request(tokens(40, 1), 400), ("realtime_tokens", "spec_verify_calls", "estimated_flops")
    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=1) as server:

        def counted_for_one_request(with_audit: bool) -> dict[str, float]:
            flush(server)
            before, streams = traffic(server), Streams(server, [case])
            if with_audit:
                streams.wait(1)
                assert "healthy" in {row["result"] for row in post(server, "/kevlar/audit").json()["audits"]}
                assert streams.token_counts()[0] < 400, "the audit has not run beside the request"
            streams.answers()
            flush(server)  # the last batch has been reported
            now = {name: value for name, value in traffic(server).items() if any(part in name for part in names)}
            assert all(any(part in name for name in now) for part in names)
            return {name: float(value) - float(before.get(name, 0)) for name, value in now.items()}

        assert counted_for_one_request(with_audit=True) == pytest.approx(counted_for_one_request(with_audit=False))
