"""Several frontends on one port (``--tokenizer-worker-num``) look like a single frontend to clients."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import Answer, Case, native
from kevlar_testing.e2e.server import Server
from sglang_kevlar.client import ResumingTransport

pytestmark = pytest.mark.gate

FLAGS = ("--tokenizer-worker-num", "2", "--enable-metrics", "--hang-timeout", "10")
CASES = [
    native(f"stream {number}", prompt=f"def f{number}(x):", sampling={"max_new_tokens": 300}) for number in range(3)
]


class TwoFrontends(Server):
    def __init__(self, model: Path, directory: Path, *flags: str) -> None:
        self.run_dir = directory / "run"
        super().__init__(model, directory / "log", *FLAGS, *flags, "--run-dir", str(self.run_dir), groups=2)

    def at(self, number: int) -> httpx.Client:
        """A client for one specific frontend, over the Unix socket on which the frontends reach each other."""
        transport = httpx.HTTPTransport(uds=str(self.run_dir / f"frontend{number}.http"))
        return httpx.Client(transport=transport, base_url="http://frontend", timeout=60)

    def frontend(self, number: int) -> int:
        name = "frontend" if number == 0 else f"frontend{number}"
        return int((self.run_dir / "processes" / name).read_text().split()[0])

    def wait_all_ready(self) -> None:
        """Wait until both frontends serve with both groups."""
        self.wait_ready()
        self.wait(lambda status: [one["state"] for one in status["frontends"]] == ["current"] * 2, "both frontends")


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TwoFrontends]:
    server = TwoFrontends(models / "llama-f32", tmp_path_factory.mktemp("port"))
    try:
        server.wait_all_ready()
        yield server
    finally:
        server.stop()


def run_at_both(server: TwoFrontends) -> list[Answer]:
    """Run each case on each frontend, all concurrently."""

    def run(case: Case, number: int) -> Answer:
        with server.at(number) as client:
            return case.run("", client=client)

    with ThreadPoolExecutor(2 * len(CASES)) as pool:
        running = [pool.submit(run, case, number) for case in CASES for number in (0, 1)]
        return [one.result() for one in running]


@pytest.mark.timeout(600)
def test_streams_of_both_frontends_resume_when_a_group_crashes(server: TwoFrontends) -> None:
    expected = [answer for case in CASES for answer in [case.run(server.url)] * 2]
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run_at_both, server)
        server.wait(lambda status: all(group["running"] > 1 for group in status["groups"]), "load", 60)
        server.kill(0)
        answers = running.result()
    assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None] * len(answers)
    moved = [answer.redirects > 0 for answer in answers]
    assert any(moved[::2]) and any(moved[1::2]), "a frontend had nothing in the group that died"
    (failover,) = server.status()["failovers"]
    assert failover["redirected"] == sum(moved)
    metrics = httpx.get(f"{server.url}/metrics", timeout=30).text
    assert 'sglang_kevlar_failovers_total{cause="exit",group="0"} 1.0' in metrics, "counted by each frontend"


def change_group_by_group(server: TwoFrontends, client: httpx.Client, model: Path) -> list[list[int]]:
    """Returns the responses that both frontends gave to the first case meanwhile."""
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run_at_both, server)
        server.wait(lambda status: all(group["running"] > 1 for group in status["groups"]), "load", 60)
        client.post("/kevlar/weights", json={"model_path": str(model), "weight_version": "three"}).raise_for_status()
        answers = running.result()
    server.wait(lambda status: status["weights"]["state"] == "done", "the weights in both groups", 60)
    # The other frontend uses a group slightly later than the frontend that updated it, and may be the one that
    # responds.
    server.wait(lambda status: [g["weight_version"] for g in status["groups"]] == ["three"] * 2, "the new version", 60)
    return [answer.token_ids for answer in answers[:2]]


@pytest.mark.timeout(600)
def test_updates_sent_to_either_frontend_apply_to_both(server: TwoFrontends, models: Path, other_weights: Path) -> None:
    server.wait_all_ready()
    with server.at(0) as first, server.at(1) as second:
        old = [CASES[0].run("", client=client).token_ids for client in (first, second)]
        body = {"model_path": str(other_weights), "weight_version": "two"}
        assert second.post("/update_weights_from_disk", json=body).json()["success"]
        new = [CASES[0].run("", client=client).token_ids for client in (first, second)]
        assert old[0] == old[1] != new[0] == new[1]
        server.kill(1)
        server.wait(lambda status: status["groups"][1]["state"] != "ready", "loss")
        server.wait_all_ready()
        assert {json.dumps(answer.token_ids) for answer in run_at_both(server)[:2]} == {json.dumps(new[0])}
        assert change_group_by_group(server, second, models / "llama-f32") == [new[0]] * 2
        assert [CASES[0].run("", client=client).token_ids for client in (first, second)] == old


class FirstAttemptAt(httpx.HTTPTransport):
    """Sends the first attempt to one specific frontend, and later attempts to the shared port."""

    def __init__(self, first: httpx.Client) -> None:
        super().__init__()
        self._first = first
        self.attempts = 0

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        self.attempts += 1
        return self._first.send(request, stream=True) if self.attempts == 1 else super().handle_request(request)


def run_resuming(server: TwoFrontends, number: int) -> tuple[Answer, int]:
    """Run a case as a resumable stream that begins on frontend ``number % 2``. Also returns the number of attempts."""
    with server.at(number % 2) as first:
        transport = FirstAttemptAt(first)
        with httpx.Client(transport=ResumingTransport(transport, attempts=60, patience=90.0), timeout=120) as client:
            return CASES[number].run(server.url, client=client), transport.attempts


@pytest.mark.timeout(600)
def test_resumable_streams_survive_the_crash_of_one_frontend(server: TwoFrontends) -> None:
    """Resumable streams of both frontends continue, the port stays open, and the frontend is restarted."""
    server.wait_all_ready()
    expected = [case.run(server.url) for case in CASES]

    with ThreadPoolExecutor(len(CASES)) as pool:
        running = [pool.submit(run_resuming, server, number) for number in range(len(CASES))]
        server.wait(lambda status: sum(group["running"] for group in status["groups"]) == len(CASES), "load", 60)
        os.kill(server.frontend(0), signal.SIGKILL)
        answers, attempts = zip(*(one.result() for one in running), strict=True)
        assert server.get("/ready").status_code == 200
    assert attempts[0] > 1 and attempts[1] == 1
    assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None] * len(CASES)
    server.wait_all_ready()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_hung_frontend_is_replaced_and_its_streams_resume(server: TwoFrontends, models: Path) -> None:
    """Its resumable streams resume on the other frontend, and a weight update waits until it has exited."""
    server.wait_all_ready()
    expected = [case.run(server.url) for case in CASES]

    with ThreadPoolExecutor(len(CASES) + 1) as pool, server.at(0) as other:
        running = [pool.submit(run_resuming, server, number) for number in range(len(CASES))]
        server.wait(lambda status: sum(group["running"] for group in status["groups"]) == len(CASES), "load", 60)
        hung = server.frontend(1)
        os.kill(hung, signal.SIGSTOP)
        body = {"model_path": str(models / "llama-f32"), "weight_version": "again"}
        update = pool.submit(httpx.Client.post, other, "/update_weights_from_disk", json=body, timeout=300)
        answers, attempts = zip(*(one.result() for one in running), strict=True)
        assert update.result().json()["success"]
    assert attempts[1] > 1
    assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None] * len(CASES)
    server.wait_all_ready()
    assert server.frontend(1) != hung


@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_first_frontend_crash_during_a_rolling_update_mixes_no_weight_versions(
    server: TwoFrontends, models: Path, other_weights: Path
) -> None:
    """The first frontend runs the update. The other's requests use one weight version, or fail with the reason."""
    server.wait_all_ready()
    weights = {"old": models / "llama-f32", "new": other_weights}
    expected = {}

    def load(version: str) -> None:
        body = {"model_path": str(weights[version]), "weight_version": version}
        answer = httpx.post(f"{server.url}/update_weights_from_disk", json=body, timeout=60).json()
        assert answer["success"], answer

    def run(case: Case) -> Answer:
        with server.at(1) as client:
            return case.run("", client=client)

    def versions(status: dict) -> set[str | None]:
        return {group["weight_version"] for group in status["groups"]}

    for version in ("new", "old"):
        load(version)
        expected[version] = [run(case) for case in CASES]
    ends = []
    # On a busy machine, all delays end before any group is updated. So the last two rounds wait for the update itself.
    delays = [partial(time.sleep, 0.15 * step) for step in range(10)]
    updated = [lambda status: "new" in versions(status), lambda status: "old" not in versions(status)]
    for round_, wait in enumerate([*delays, *(partial(server.wait, each, "the update") for each in updated)]):
        with ThreadPoolExecutor(len(CASES) + 1) as pool, server.at(1) as client:
            running = [pool.submit(run, case) for case in CASES]
            server.wait(lambda status: sum(group["running"] for group in status["groups"]) == len(CASES), "load", 60)
            body = {"model_path": str(other_weights), "weight_version": "new"}
            change = pool.submit(client.post, "/kevlar/weights", json=body)
            wait()
            os.kill(server.frontend(0), signal.SIGKILL)
            answers = [one.result() for one in running]
            print(round_, change.exception() or change.result().text)
        for number, answer in enumerate(answers):
            same = [version for version in weights if expected[version][number].difference(answer) is None]
            ends.append(same[0] if same else answer.error)
            assert same or "weights" in answer.error, f"{answer.status} {answer.error} {answer.token_ids}"
        server.wait_all_ready()
        # The status has None for a group that is not up to date yet.
        agreed = server.wait(lambda status: versions(status) in ({"old"}, {"new"}), "one version")
        (version,) = versions(agreed)
        assert [one.token_ids for one in run_at_both(server)[1::2]] == [one.token_ids for one in expected[version]]
        load("old")
    print(ends)
    assert "old" in ends


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_adapters_and_pauses_apply_to_both_frontends(models: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    lora = ("--enable-lora", "--max-lora-rank", "16", "--lora-target-modules", "all")
    server = TwoFrontends(models / "llama-f32", tmp_path_factory.mktemp("port"), *lora)
    adapted = native("adapted", lora_path="late", sampling={"max_new_tokens": 300})

    def running(groups: int) -> None:
        server.wait(lambda status: sum(group["running"] for group in status["groups"]) == groups, "load", 60)

    try:
        server.wait_all_ready()
        with server.at(0) as first, server.at(1) as second, ThreadPoolExecutor(2) as pool:
            load = {"lora_name": "late", "lora_path": str(models / "lora")}
            assert second.post("/load_lora_adapter", json=load).json()["success"]
            expected = adapted.run("", client=first)
            plain = native("plain", sampling={"max_new_tokens": 300}).run("", client=second)
            assert expected.done and expected.token_ids != plain.token_ids
            needs_it = pool.submit(adapted.run, "", client=second)
            running(1)
            assert first.post("/unload_lora_adapter", json={"lora_name": "late"}).json()["success"]
            assert needs_it.done(), "unloaded while a request of the other frontend needed it"
            assert expected.difference(needs_it.result()) is None
            # SGLang reloads an unloaded adapter on demand. The second frontend must ask the first to do that.
            assert expected.difference(adapted.run("", client=second)) is None
            streams = [pool.submit(adapted.run, "", client=client) for client in (first, second)]
            running(2)
            second.post("/pause_generation", json={"mode": "abort"}).raise_for_status()
            assert [stream.result().finish[0]["type"] for stream in streams] == ["abort"] * 2
            waiting = [pool.submit(adapted.run, "", client=client) for client in (first, second)]
            time.sleep(1)
            assert not any(one.done() for one in waiting)
            first.post("/continue_generation", json={}).raise_for_status()
            assert [expected.difference(one.result()) for one in waiting] == [None] * 2
    finally:
        server.stop()
