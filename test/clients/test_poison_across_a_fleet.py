"""Real pods: what poison costs a fleet behind real smg with its retries, and what a faulty pod costs its clients.

``-s`` prints the crashes of each pod.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kevlar_testing import shared_memory
from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.e2e.batch_faults import HANG, ILLEGAL_ACCESS, RAISE
from kevlar_testing.e2e.pods import (
    MODEL_NAME,
    ROUTERS,
    KevlarPod,
    other_router,
    running_pods,
    running_siblings,
    wait_for_siblings,
)
from kevlar_testing.e2e.token_requests import tokens
from sglang_kevlar.core.fleet import GIVE_BACK_AFTER_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

TIMEOUT_S = 300.0
POISON_TOKENS = 300
#: A request that has crashed no further pod for this long has not been given back to smg.
HELD_S = 3 * GIVE_BACK_AFTER_S
ERRORS = {"exception": RAISE, "CUDA error": ILLEGAL_ACCESS}


def generate(url: str, prompt: list[int]) -> Answer:
    body = {"model": MODEL_NAME, "input_ids": prompt, "sampling_params": {"max_new_tokens": 40, "ignore_eos": True}}
    return ask(url, "/generate", body, TIMEOUT_S)


# ---- a faulty pod, which fails on prompts of a length that it used to serve


def test_a_sibling_serves_what_a_faulty_pod_fails_on_and_does_not_adopt_its_verdict(models, tmp_path) -> None:
    with running_siblings(2, models / "llama-f32", tmp_path) as pods:
        faulty, healthy = pods
        faulty.faults.plant(RAISE, context=50)
        assert generate(faulty.url, tokens(100, 0)).status == 200
        wait_for_siblings(pods)
        epoch = faulty.server.group(0)["epoch"]
        assert epoch > 1

        with ThreadPoolExecutor(1) as thread:
            with healthy.faults.slow_restarts():
                healthy.kill_rank()
                lent = thread.submit(generate, healthy.url, tokens(100, 1))
                faulty.server.wait(lambda status: status["groups"][0]["epoch"] > epoch, "the lender's failure")
            assert lent.result().status == 200

        wait_for_siblings(pods)
        faulty.faults.plant(ILLEGAL_ACCESS, context=50)
        assert generate(faulty.url, tokens(100, 2)).status == 200
        faulty.faults.plant()
        wait_for_siblings(pods)
        assert [generate(faulty.url, tokens(100, seed)).status for seed in range(3)] == [200] * 3


def test_without_siblings_a_faulty_pod_answers_503_until_it_is_repaired(models: Path, tmp_path: Path) -> None:
    with running_pods(KevlarPod, 1, models / "llama-f32", tmp_path) as (faulty,):
        assert generate(faulty.url, tokens(90, 9)).status == 200
        for seed, error in enumerate(ERRORS.values()):
            faulty.faults.plant(error, context=50)
            # A restart may take longer than 5 s. The retry then inherits the request's record.
            while "has served for" in (answer := generate(faulty.url, tokens(100, seed))).error:
                faulty.wait_ready()
            assert answer.status == 503 and "fails on a harmless request too" in answer.error, answer
            faulty.faults.plant()
            faulty.wait_ready()
            assert generate(faulty.url, tokens(100, seed)).status == 200


# ---- real poison


@contextlib.contextmanager
def behind_smg(has_siblings: bool, model: Path, folder: Path) -> Iterator[tuple[str, list[KevlarPod]]]:
    """Yields smg's URL and three pods, of which the first gets the next request."""
    running = running_siblings(3, model, folder) if has_siblings else running_pods(KevlarPod, 3, model, folder)
    with (
        running as pods,
        other_router("smg", [pod.url for pod in pods], folder / "smg", "--policy", "round_robin") as smg,
    ):
        for length in range(100, 100 + len(pods)):
            assert generate(smg, tokens(length, length)).status == 200
        yield smg, sorted(pods, key=lambda pod: 100 not in pod.faults.prefilled())


def kill_container(pod: KevlarPod) -> None:
    launch_id, pids = pod.server.launch_id(), [pod.server.process.pid, *pod.server.descendants()]
    for sig in (signal.SIGSTOP, signal.SIGKILL):  # otherwise a process could report the end of another
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, sig)
    for file in shared_memory.DIRECTORY.glob(f"*{launch_id}*"):
        file.unlink(missing_ok=True)


def send_poison(smg: str, pods: Sequence[KevlarPod], dying_whole: Sequence[KevlarPod]) -> Answer:
    """As on GPUs, loading the weights outlasts smg's retries: it ends only once a pod has held the request for long."""
    alive = list(dying_whole)
    with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as restarts:
        for pod in pods:
            restarts.enter_context(pod.faults.slow_restarts())
        asked = thread.submit(generate, smg, tokens(POISON_TOKENS + 1, 0))
        crashes, crashed_at = 0, time.monotonic()
        while not asked.done():
            for pod in [pod for pod in alive if pod.faults.crashes]:
                kill_container(pod)
                alive.remove(pod)
            if crashes != (crashes := sum(pod.faults.crashes for pod in pods)):
                crashed_at = time.monotonic()
            if time.monotonic() - crashed_at > HELD_S:
                restarts.close()
            time.sleep(0.02)
    return asked.result()


def crashes_of(pod: KevlarPod) -> int:
    pod.faults.plant()
    pod.wait_ready()
    return pod.server.group(0)["epoch"] - 1


@pytest.mark.skipif(not ROUTERS.exists(), reason=f"no {ROUTERS} (scripts/setup --full makes it)")
@pytest.mark.parametrize(
    ("has_siblings", "error", "whole", "status", "most_crashes"),
    [
        pytest.param(True, RAISE, 0, 400, [1, 1, 0], id="siblings-exception"),
        pytest.param(False, RAISE, 0, 400, [2, 0, 0], id="no siblings-exception"),
        pytest.param(True, ILLEGAL_ACCESS, 0, 400, [3, 1, 0], id="siblings-CUDA error"),
        pytest.param(True, ILLEGAL_ACCESS, 2, 400, [3, 1, 0], id="siblings-the other containers die whole"),
        # No pod can reach a verdict before smg retries, so these cost what they cost SGLang.
        pytest.param(False, ILLEGAL_ACCESS, 0, None, [1, 1, 1], id="no siblings-CUDA error"),
        pytest.param(True, ILLEGAL_ACCESS, 3, None, [1, 1, 1], id="siblings-all containers die whole"),
    ],
)
def test_what_poison_costs_the_fleet(
    models: Path, tmp_path: Path, has_siblings: bool, error: str, whole: int, status: int | None, most_crashes: list
) -> None:
    """``whole``: in how many pods the crash takes the container along, as the kernel's OOM killer does."""
    with behind_smg(has_siblings, models / "llama-f32", tmp_path) as (smg, pods):
        dying_whole = pods[len(pods) - whole :]
        for pod in pods:
            pod.faults.plant(HANG if pod in dying_whole else error, context=POISON_TOKENS)
        answer = send_poison(smg, pods, dying_whole)
        crashes = sorted((pod.faults.crashes if pod in dying_whole else crashes_of(pod) for pod in pods), reverse=True)
    print(f"\nstatus {answer.status}, crashes {crashes}")
    assert answer.status == status if status else answer.status >= 500, answer
    assert crashes[0] and all(count <= most for count, most in zip(crashes, most_crashes, strict=True))
