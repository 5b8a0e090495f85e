"""nginx, with its default timeout of 60 s, keeps a stream open through a longer outage of the only worker group."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.net import balancer
from kevlar_testing.net.balancer import Balancer

OUTAGE_S = 70
CASE = native("greedy", sampling={"max_new_tokens": 400})


@pytest.mark.slow
@pytest.mark.skipif(balancer.unavailable("nginx") is not None, reason="no nginx")
def test_a_stream_outlives_an_outage_that_is_longer_than_the_proxys_timeout(models: Path, tmp_path: Path, monkeypatch):
    documented = balancer.documented
    monkeypatch.setattr(balancer, "documented", lambda *args: documented(*args).replace("proxy_read_timeout", "#"))
    flags = ("--stop-grace", str(OUTAGE_S), "--hang-timeout", str(OUTAGE_S))
    with (
        Server(models / "llama-f32", tmp_path / "log", *flags, groups=1) as server,
        Balancer({"a": ("127.0.0.1", server.port)}, kind="nginx") as nginx,
    ):
        expected = CASE.run(nginx.url)
        streams = Streams(lambda case, events: case.run(nginx.url, events=events, timeout=3 * OUTAGE_S), [CASE])
        streams.wait()
        server.kill(0, "rank", signal.SIGSTOP)
        stopped_at = time.monotonic()
        (resumed,) = streams.answers()
        assert time.monotonic() - stopped_at > 60
    assert expected.difference(resumed) is None and resumed.redirects == 1
