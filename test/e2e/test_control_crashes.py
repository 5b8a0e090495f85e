"""A trainer's calls, and its samples that span an update, survive a crash at the worst moment."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.clients.trainers import LogprobVerifier, Sample
from kevlar_testing.e2e.server import Server

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TOKENS = 300
#: seconds for a call to reach the ranks, or the frontend's wait
ARRIVAL_S = 0.5


class Session:
    """One server, and the weight version that it has. Even versions are the first checkpoint."""

    def __init__(self, server: Server, checkpoints: list[Path], pool: ThreadPoolExecutor) -> None:
        self.server = server
        self.checkpoints = checkpoints
        self.pool = pool
        self.version = 0

    def post(self, path: str, **body: Any) -> httpx.Response:
        response = httpx.post(self.server.url + path, json=body, timeout=300)
        assert response.status_code == 200, f"{path}: {response.status_code} {response.text}"
        return response

    def update(self, **fields: Any) -> None:
        self.version += 1
        path = str(self.checkpoints[self.version % 2])
        self.post("/update_weights_from_disk", model_path=path, weight_version=str(self.version), **fields)

    def begin_sample(self) -> tuple[Sample, Future[httpx.Response]]:
        """Returns once the sample has some tokens. Its group stays slow until it restarts."""
        self.post("/slow_down", forward_sleep_time=0.05)
        sample = Sample([5 + self.version, 6, 7, 8], TOKENS)
        sampling = {"temperature": 0, "max_new_tokens": TOKENS, "ignore_eos": True}
        asked = {"input_ids": sample.prompt, "sampling_params": sampling, "return_logprob": True}
        response = self.pool.submit(self.post, "/generate", **asked)
        self.wait_for_tokens()
        return sample, response

    def wait_for_tokens(self) -> None:
        def used_tokens() -> int:
            return sum(load["num_used_tokens"] for load in self.server.get("/v1/loads").json()["loads"])

        self.server.wait(lambda _: used_tokens() > 0, "a running sample")
        before = used_tokens()
        self.server.wait(lambda _: used_tokens() > before + 8, "tokens")

    def check(self, sample: Sample) -> None:
        LogprobVerifier(self.server.url, self.checkpoints).check([sample])
        self.update()


@pytest.fixture(scope="module", params=[1, 2], ids=["one replica", "two replicas"])
def session(
    request: pytest.FixtureRequest, models: Path, other_weights: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Session]:
    checkpoints = [models / "llama-f32", other_weights]
    log = tmp_path_factory.mktemp("control") / "log"
    flags = ("--weight-version", "0", "--audit-share", "0", "--stop-grace", "60")
    with ThreadPoolExecutor() as pool, Server(checkpoints[0], log, *flags, groups=request.param) as server:
        yield Session(server, checkpoints, pool)


@pytest.fixture(autouse=True)
def all_groups_serve(session: Session) -> None:
    session.server.wait_ready()


def test_an_update_survives_the_crash_of_the_replica_that_gets_it_first(session: Session) -> None:
    server = session.server
    sample, response = session.begin_sample()
    session.post("/pause_generation", mode="in_place")
    canary = min(server.status()["groups"], key=lambda group: group["running"])["id"]
    server.kill(canary, sig=signal.SIGSTOP)
    update = session.pool.submit(session.update, flush_cache=False)
    time.sleep(ARRIVAL_S)
    server.kill(canary)
    update.result()
    session.post("/slow_down", forward_sleep_time=None)
    session.post("/continue_generation")
    sample.add(response.result().json())
    assert [part.version for part in sample.parts] == [str(session.version - 1), str(session.version)]
    assert "update_weights_from_disk: worker group" in server.log.read_text()
    server.wait_ready()
    assert {group["weight_version"] for group in server.status()["groups"]} == {str(session.version)}
    session.post("/flush_cache?timeout=30")


def test_calls_wait_while_no_replica_serves(session: Session) -> None:
    server = session.server
    with server.without_restarts():
        server.kill_all_at_once()
        server.wait(lambda status: all(group["state"] != "ready" for group in status["groups"]), "an outage")
        calls = [
            session.pool.submit(session.post, "/flush_cache"),
            session.pool.submit(session.post, "/update_weight_version", new_version=str(session.version + 1)),
            session.pool.submit(session.update),
        ]
        time.sleep(ARRIVAL_S)
        assert not any(call.done() for call in calls)
    for call in calls:
        call.result()
    assert server.get("/model_info").json()["weight_version"] == str(session.version)


@pytest.mark.parametrize("killed", ["before the update", "before it continues", "after it has continued"])
@pytest.mark.parametrize("mode", ["retract", "in_place"])
def test_a_sample_that_spans_an_update_survives_a_crash(session: Session, mode: str, killed: str) -> None:
    server = session.server
    sample, response = session.begin_sample()
    group = server.serving_group()
    session.post("/pause_generation", mode=mode)
    if killed == "before the update":
        server.kill(group)
    session.update(flush_cache=mode == "retract")
    if killed == "before it continues":
        server.kill(group)
    session.post("/continue_generation")
    if killed == "after it has continued":
        session.wait_for_tokens()
        server.kill(group)
    session.post("/slow_down", forward_sleep_time=None)

    answer = response.result().json()
    assert sample.add(answer) == "length"
    assert [part.version for part in sample.parts] == [str(session.version - 1), str(session.version)]
    marks = answer["meta_info"]["kevlar"]
    assert marks["redirects"] == 1
    assert marks.keys() - {"redirects", "recomputed_tokens"} == ({"approximate"} if mode == "in_place" else set())
    if mode == "in_place":
        del sample.parts[1:]
    session.check(sample)


def test_a_sample_that_is_aborted_during_a_restart_names_the_version_of_its_tokens(session: Session) -> None:
    server = session.server
    sample, response = session.begin_sample()
    session.post("/pause_generation", mode="retract")
    session.update()
    with server.without_restarts():
        server.kill_all_at_once()
        server.wait(lambda status: all(group["state"] != "ready" for group in status["groups"]), "an outage")
        session.post("/abort_request", abort_all=True)
        assert sample.add(response.result().json()) == "abort"
    session.post("/continue_generation")
    assert [part.version for part in sample.parts] == [str(session.version - 1)]
