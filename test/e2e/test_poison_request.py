"""A poison request, which crashes every group that runs it, is identified in its batch and is the only one refused."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.images import IMAGE, png, url_of
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens
from sglang_cpu import pacing
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(
    ("model", "ranks"),
    [
        pytest.param("llama-f32", 1, marks=pytest.mark.feature_kill("operation")),
        pytest.param("llama-f32", 2, marks=pytest.mark.slow),
        pytest.param("vision-f32", 1, marks=pytest.mark.slow),
    ],
)
def test_an_unknown_scheduler_fault_crashes_one_group_once(
    models: Path, tmp_path: Path, model: str, ranks: int
) -> None:
    broken = {"KEVLAR_TEST_BROKEN": "raises_for_token_778"}
    server = Server(models / model, tmp_path / "log", "--tp-size", str(ranks), "--next-epoch", "auto", env=broken)
    image, about = ("", {}) if model == "llama-f32" else (IMAGE, {"image_data": url_of(png(112, 112, 1))})
    with server:
        sampling = {"max_new_tokens": 150}
        cases = [native(f"{n}", prompt=f"{n}: {image}def main(", sampling=sampling, **about) for n in range(8)]
        with ThreadPoolExecutor(len(cases)) as pool:
            references = list(pool.map(lambda case: case.run(server.url), cases))
            before = [group["epoch"] for group in server.status()["groups"]]
            running = [pool.submit(case.run, server.url) for case in cases]
            server.wait(lambda status: sum(group["running"] for group in status["groups"]) == len(cases), "all run", 30)
            body = {"text": f" <{image} a", "sampling_params": {"max_new_tokens": 20, "temperature": 0}, **about}
            refused = httpx.post(f"{server.url}/generate", json=body, timeout=300)
            answers = [future.result() for future in running]
        assert refused.status_code == 500 and "a fault that was put in on purpose" in refused.text
        for reference, answer in zip(references, answers, strict=True):
            assert reference.difference(answer) is None
        server.wait_ready()
        after = [group["epoch"] for group in server.status()["groups"]]
        assert sum(after) == sum(before) + 1
        assert max(answer.redirects for answer in answers) == 1


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_only_the_poison_request_is_refused(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", env={"KEVLAR_TEST_BROKEN": "killed_by_token_777"}) as server:
        cases = [native(f"{n}", prompt=f"{n}: def main(", sampling={"max_new_tokens": 150}) for n in range(8)]
        with ThreadPoolExecutor(len(cases)) as pool:
            references = list(pool.map(lambda case: case.run(server.url), cases))
            running = [pool.submit(case.run, server.url) for case in cases]
            server.wait(lambda status: sum(group["running"] for group in status["groups"]) == len(cases), "all run", 30)
            body = {"input_ids": [777, 5, 6], "sampling_params": {"max_new_tokens": 20}}
            refused = httpx.post(f"{server.url}/generate", json=body, timeout=300)
            answers = [future.result() for future in running]
        assert refused.status_code == 500 and "died one after the other" in refused.text
        for reference, answer in zip(references, answers, strict=True):
            assert reference.difference(answer) is None
        assert max(answer.redirects for answer in answers) >= 1
        assert sum(record["refused"] for record in server.status()["failovers"]) == 1


def server_with_bad_decode_step(
    models: Path, tmp_path: Path, fault: str, groups: int, *flags: str, **env: str
) -> Server:
    env |= {"KEVLAR_TEST_BROKEN": "decode_step_fails_for_token_779", "KEVLAR_TEST_POISON": fault}
    env[NO_SLOW_DETECTION_ENVIRONMENT] = "0"
    return Server(models / "llama-f32", tmp_path / "log", "--sleep-on-idle", *flags, groups=groups, env=env)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("fault", "groups", "flags"),
    [
        ("aborts 30", 2, ()),
        pytest.param("aborts 30", 3, (), marks=pytest.mark.slow),
        pytest.param("aborts 30", 2, ("--tokenizer-worker-num", "2"), marks=pytest.mark.slow),
        pytest.param("raises 1030", 2, (), marks=pytest.mark.slow),
        pytest.param("raises 1030", 3, (), marks=pytest.mark.slow),
        pytest.param("hangs 30", 2, ("--hang-timeout", "10"), marks=pytest.mark.slow),
        pytest.param("hangs 30", 3, ("--hang-timeout", "10"), marks=pytest.mark.slow),
    ],
)
def test_a_request_that_fails_each_decode_step_costs_four_replicas_at_most_and_no_other_request(
    models: Path, tmp_path: Path, fault: str, groups: int, flags: tuple[str, ...]
) -> None:
    length = int(fault.split()[1])
    with server_with_bad_decode_step(models, tmp_path, fault, groups, *flags) as server:
        cases = [request(tokens(20, seed), length + 170) for seed in range(8)]
        expected, streams = run_all(server, cases), Streams(server, cases)
        streams.wait(1)
        bad = request([779, 5, 6], length + 100, stream=False).body
        refused = httpx.post(f"{server.url}/generate", json=bad, timeout=600)
        assert refused.status_code == 500 and "died one after the other" in refused.text
        answers = streams.answers()
        assert_same(expected, answers)
        assert any(answer.redirects for answer in answers)
        server.wait_ready()
        for _ in range(4):  # they may reach any frontend
            assert "is not tried" in httpx.post(f"{server.url}/generate", json=bad, timeout=60).text
        status = server.status()
        assert sum(group["epoch"] - 1 for group in status["groups"]) <= 4
        assert not [row for row in status["features"] if row["cause"] in ("crash", "other groups", "safe mode")]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("groups", [2, 3])
def test_an_expensive_request_ends_up_apart_from_its_neighbours(models: Path, tmp_path: Path, groups: int) -> None:
    paced = {pacing.VARIABLE: "slowdown=1.5,load_s=0.1"}
    with server_with_bad_decode_step(models, tmp_path, "is-expensive 1", groups, **paced) as server:
        Streams(server, [request(tokens(20, seed), 3900) for seed in range(8)]).wait(200)
        Streams(server, [request([779, 5, 6], 3900)]).wait(1)

        def is_apart(status: dict) -> bool:
            running = [group["running"] for group in status["groups"]]
            assert sum(running) == 9, "the streams have ended first"
            return [group["running"] for group in status["groups"] if group["slowdown"]] == [1]

        server.wait(is_apart, "the expensive request alone on the only slow replica", 600)
        assert [group["epoch"] for group in server.status()["groups"]] == [1] * groups
        httpx.post(f"{server.url}/abort_request", json={"abort_all": True}, timeout=60).raise_for_status()
