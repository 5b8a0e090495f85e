"""A poison request, which crashes every group that runs it, is identified in its batch and is the only one refused."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.images import IMAGE, png, url_of
from kevlar_testing.e2e.server import Server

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
