"""Real servers at full load, in the server and behind both router modes: a crash, a restart, and a slow replica.

The engines are paced (`sglang_cpu.pacing`), so the streams outlast a restart.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.e2e.worker_pool import WorkerPool
from kevlar_testing.waiting import eventually
from sglang_cpu import pacing
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT

pytestmark = [pytest.mark.gate, pytest.mark.timeout(1200)]

PLACES = 4
#: With priority scheduling SGLang sorts its queue by arrival before each prefill, which would put resumed streams last.
FLAGS = ("--max-running-requests", str(PLACES), "--max-total-tokens", "200000", "--enable-priority-scheduling")
FLAGS += ("--default-priority-value", "0", "--enable-metrics", "--sleep-on-idle")
PACE = {pacing.VARIABLE: "slowdown=2,load_s=0.1"}
#: far more than a stream generates during the test, so that no place becomes free by itself
ENDLESS = 10_000
TIMEOUT_S = 180


class Stream:
    """An endless stream. It is read until `close`, and then up to its next token."""

    priority = 0
    last_token_at = 0.0

    def __init__(self, server: Server, threads: ThreadPoolExecutor, seed: int) -> None:
        self.prompt, self.token_ids, self._is_closed = tokens(30, seed), [], False
        self.reader: Future = threads.submit(self._read, server.url)

    def _read(self, url: str) -> None:
        body = request(self.prompt, ENDLESS, priority=self.priority).body
        with httpx.stream("POST", f"{url}/generate", json=body, timeout=600) as response:
            for event in EventReader(response):
                self.token_ids = event["output_ids"]
                self.last_token_at = time.monotonic()
                if self._is_closed:
                    return
        raise AssertionError(f"the stream has ended with status {response.status_code}")

    def close(self) -> None:
        self._is_closed = True


class Urgent(Stream):
    """SGLang preempts a running stream for it."""

    priority = 100


class Chat(Stream):
    """Relay mode resumes it from its text. ``token_ids`` has one entry for each event."""

    def _read(self, url: str) -> None:
        body = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": ENDLESS, "ignore_eos": True}
        with httpx.stream("POST", f"{url}/v1/chat/completions", json=body | {"stream": True}, timeout=600) as response:
            for event in EventReader(response):
                self.token_ids += event["choices"]
                if self._is_closed:
                    return
        raise AssertionError(f"the chat has ended with status {response.status_code}")


class Deployment:
    """Two replicas: our server's, or the workers of ``pool`` behind a router."""

    def __init__(self, server: Server, pool: WorkerPool | None, threads: ThreadPoolExecutor) -> None:
        self.server, self.pool, self._threads = server, pool, threads
        self.streams: list[Stream] = []

    def requests(self) -> list[int]:
        return [group["running"] for group in self.server.status()["groups"]]

    def start(self, kind: type[Stream] = Stream) -> tuple[Stream, int]:
        """A new stream, and its group."""
        eventually(lambda: sum(self.requests()) == len(self.streams), TIMEOUT_S)  # a health probe may still run
        before = self.requests()
        self.streams.append(kind(self.server, self._threads, len(self.streams)))
        eventually(lambda: sum(self.requests()) > sum(before), TIMEOUT_S)
        return self.streams[-1], int(self.requests()[1] > before[1])

    @contextlib.contextmanager
    def outage(self, group: int) -> Iterator[None]:
        """SIGKILL a replica, which serves again only after the block."""
        if self.pool is None:
            # The restart takes a moment only, so a drain keeps the replica out.
            httpx.post(f"{self.server.url}/kevlar/groups/{group}/drain?grace=600", timeout=60).raise_for_status()
            self.server.kill(group)
            yield
            httpx.post(f"{self.server.url}/kevlar/groups/{group}/undrain", timeout=60).raise_for_status()
        else:
            self.pool.kill(group)
            yield
            self.pool.wait_ready(group)

    def waiting_by_gauge(self) -> float:
        lines = self.server.get("/metrics").text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if 'worker_group="frontend"' in line)

    def assert_exact(self, stream: Stream) -> None:
        """Ends all streams."""
        for each in self.streams:
            each.close()
        for each in self.streams:
            each.reader.result(TIMEOUT_S)
        assert request(stream.prompt, len(stream.token_ids)).run(self.server.url).token_ids == [stream.token_ids]


@contextlib.contextmanager
def deployed(mode: str, models: Path, logs: Path, env: dict[str, str]) -> Iterator[Deployment]:
    with ThreadPoolExecutor(32) as threads, contextlib.ExitStack() as stack:
        if mode == "server":
            flags = *FLAGS, "--audit-share", "0"  # a probe would count as waiting
            pool, server = None, stack.enter_context(Server(models / "llama-f32", logs / "log", *flags, env=env))
        else:
            pool = stack.enter_context(WorkerPool(models / "llama-f32", logs, *FLAGS, usual=(), env=env))
            for worker in pool.workers:
                worker.wait_ready()  # or SGLang's own warm-up request would queue behind the endless streams
            # A forked router has prometheus_client in multiprocess mode, which relay mode does not use.
            server = stack.enter_context(pool.router("--router-mode", mode, "--enable-metrics", cold=mode == "relay"))
            pool.wait_ready()
        deployment = Deployment(server, pool, threads)
        stack.callback(lambda: [each.close() for each in deployment.streams])
        yield deployment


def wait_for_tokens(streams: list[Stream], at_least: int | None = None) -> None:
    """Wait until all these streams, or so many of them, have got ten more tokens."""
    wanted = {each: len(each.token_ids) + 10 for each in streams}
    eventually(
        lambda: sum(len(each.token_ids) >= wanted[each] for each in streams) >= (at_least or len(streams)),
        TIMEOUT_S,
        lambda: [len(each.token_ids) for each in streams],
    )


@pytest.mark.parametrize(
    "mode", ["server", *(pytest.param(each, marks=pytest.mark.slow) for each in ("relay", "token"))]
)
@pytest.mark.feature_kill("load")
def test_streams_that_have_begun_get_the_next_free_place_and_the_restarted_replica(models, tmp_path, mode) -> None:
    with deployed(mode, models, tmp_path, PACE) as ours:
        groups = dict(ours.start() for _ in range(2 * PLACES))
        wait_for_tokens(ours.streams)
        survivors, migrated = ([each for each in groups if groups[each] == group] for group in (0, 1))
        unstarted = [ours.start()[0] for _ in range(2)]
        with ours.outage(1):
            if mode != "server":  # the router withdraws its unstarted requests, and reports them as waiting
                eventually(lambda: ours.waiting_by_gauge() == len(unstarted), TIMEOUT_S)
            eventually(
                lambda: (
                    sum(each["num_waiting_reqs"] for each in ours.server.get("/v1/loads").json()["loads"])
                    == PLACES + len(unstarted)
                ),
                TIMEOUT_S,
            )
            survivors.pop().close()
            wait_for_tokens(migrated, at_least=1)
            assert not any(each.token_ids for each in unstarted)
        wait_for_tokens([*survivors, *migrated])
        wait_for_tokens(unstarted, at_least=1)
        assert [each["redirected"] for each in ours.server.status()["failovers"]] == [PLACES + 1], "a move is none"
        ours.assert_exact(min(migrated, key=lambda each: len(each.token_ids)))


@pytest.mark.parametrize(
    "mode", ["server", *(pytest.param(each, marks=pytest.mark.slow) for each in ("relay", "token"))]
)
def test_a_stream_that_sglang_retracts_resumes_on_a_replica_that_becomes_available(models, tmp_path, mode) -> None:
    with deployed(mode, models, tmp_path, PACE) as ours:
        httpx.post(f"{ours.server.url}/kevlar/groups/1/drain", timeout=60).raise_for_status()
        wait_for_tokens([ours.start()[0] for _ in range(PLACES)])
        wait_for_tokens([ours.start(Urgent)[0]])
        wait_for_tokens(ours.streams, at_least=PLACES)
        retracted = min(ours.streams, key=lambda each: each.last_token_at)
        httpx.post(f"{ours.server.url}/kevlar/groups/1/undrain", timeout=60).raise_for_status()
        wait_for_tokens([retracted])
        eventually(lambda: ours.requests() == [PLACES, 1], TIMEOUT_S)
        assert not ours.server.status()["failovers"], "a move is none"
        ours.assert_exact(retracted)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["server", "relay", "token"])
def test_a_slow_replica_is_named_and_its_streams_migrate(models, tmp_path, monkeypatch, mode) -> None:
    monkeypatch.setenv(NO_SLOW_DETECTION_ENVIRONMENT, "0")
    with deployed(mode, models, tmp_path, PACE | {pacing.REPORT_VARIABLE: str(tmp_path)}) as ours:
        groups = dict(ours.start(kind) for kind in (Stream, Stream, Chat))
        assert [*groups.values()] == [0, 1, 0]
        wait_for_tokens(ours.streams)
        if ours.pool is None:
            rank = ours.server.pid(0, "rank")
        else:
            children = ours.pool.workers[0].process.children(recursive=True)
            (rank,) = (child.pid for child in children if "sglang::scheduler" in " ".join(child.cmdline()))
        pacing.throttle(tmp_path, rank, 5)
        status = ours.server.wait(lambda status: not status["groups"][0]["running"], "migration", TIMEOUT_S)
        slow, healthy = (group["slowdown"] for group in status["groups"])
        assert slow >= 3 and healthy is None and not status["failovers"]
        metrics = ours.server.get("/metrics").text
        assert float(metrics.split('sglang_kevlar_group_slowdown{group="0"} ')[1].split()[0]) >= 3
        assert ours.start()[1] == 1
        wait_for_tokens(ours.streams)
        pacing.throttle(tmp_path, rank, 1)
        ours.assert_exact(next(each for each in groups if groups[each] == 0))
