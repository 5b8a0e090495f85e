"""Real siblings with different sets of LoRA adapters compare the adapter of each request."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e.adapters import LORA_FLAGS, load, trained, unload
from kevlar_testing.e2e.pods import KevlarPod, wait_for_kv_holder, wait_for_siblings
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import RECOMPUTED, flush, request, run_all, tokens
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys

pytestmark = pytest.mark.slow

#: by name: the seeds of the files on the first pod and on the second
AT_START = {"flag": (1, 1), "flag, then call": (2, None), "second only": (None, 3), "retrained flag": (4, 5)}
AT_RUN_TIME = {"flag, then call": (None, 2), "call": (6, 6), "retrained call": (7, 8)}


@pytest.fixture(scope="module")
def pods(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[KevlarPod]]:
    folder, ports = tmp_path_factory.mktemp("pods"), [free_port(), free_port()]
    env = {keys.ENVIRONMENT: keys.generate(), "SGLANG_KEVLAR_SIBLINGS": ",".join(f"127.0.0.1:{n}" for n in ports)}

    def files(adapters: dict[str, tuple[int | None, int | None]], pod: int) -> dict[str, Path]:
        seeds = {name: seeds[pod] for name, seeds in adapters.items() if seeds[pod] is not None}
        return {name: trained(models, folder / f"{pod}-{seed}", seed) for name, seed in seeds.items()}

    with contextlib.ExitStack() as stack:
        running = []
        for number, port in enumerate(ports):
            paths = [f"{name}={path}" for name, path in files(AT_START, number).items()]
            flags = (*LORA_FLAGS, "--audit-share", "0", "--lora-paths", *paths)
            running.append(KevlarPod(models / "llama-f32", folder / f"pod{number}", *flags, env=env, port=port))
            stack.callback(running[-1].stop)
        for number, pod in enumerate(running):
            pod.wait_ready()
            for name, path in files(AT_RUN_TIME, number).items():
                load(pod.url, name, path).raise_for_status()
        yield running


@contextlib.contextmanager
def without_replica(pod: KevlarPod) -> Iterator[None]:
    with pod.faults.slow_restarts():
        pod.kill_rank()
        yield
    pod.wait_ready()


def ready_to_fail(pods: list[KevlarPod]) -> None:
    wait_for_siblings(pods)
    for pod in pods:
        flush(pod.server)
    wait_for_kv_holder(pods[0].server)


def test_equal_files_under_one_name_are_lent_and_find_their_kv(pods: list[KevlarPod]) -> None:
    borrower = pods[0].server
    names = [None, "flag", "flag, then call", "call"]
    cases = [request(tokens(700, 1), 200, lora_path=name) for name in names]
    expected = [answer.token_ids for answer in run_all(borrower, cases)]
    assert len(set(map(str, expected))) == len(names)
    ready_to_fail(pods)

    streams = Streams(borrower, cases)
    streams.wait(20)
    with without_replica(pods[0]):
        answers = streams.answers()
    assert [answer.token_ids for answer in answers] == expected
    assert all(0 < answer.recomputed <= RECOMPUTED for answer in answers)


def test_other_files_under_the_name_get_neither_the_stream_nor_its_kv(pods: list[KevlarPod]) -> None:
    borrower, lender = (pod.server for pod in pods)
    cases = [request(tokens(700, 2), 200, lora_path=name) for name in ("retrained flag", "retrained call")]
    expected, of_lender = ([answer.token_ids for answer in run_all(pod.server, cases)] for pod in pods)
    assert all(one != other for one, other in zip(expected, of_lender, strict=True))
    ready_to_fail(pods)

    streams = Streams(borrower, cases)
    streams.wait(20)
    with without_replica(pods[0]):
        eventually(lambda: "does not have the LoRA adapter" in borrower.log.read_text(), 60)
        borrower.wait(lambda status: status["held"] == len(cases), "streams that wait for their replica", 60)
        assert [answer.token_ids for answer in run_all(lender, cases)] == of_lender
    assert [answer.token_ids for answer in streams.answers()] == expected


def test_changes_of_other_adapters_leave_a_lent_stream_alone(pods, models: Path, tmp_path: Path) -> None:
    borrower, lender = (pod.server for pod in pods)
    case = request(tokens(100, 3), 1000, lora_path="call")
    expected = case.run(borrower.url)
    ready_to_fail(pods)

    streams = Streams(borrower, [case])
    streams.wait(20)
    with without_replica(pods[0]):
        eventually(streams.moved, 60)
        load(lender.url, "other", trained(models, tmp_path, 9)).raise_for_status()
        unload(lender.url, "other").raise_for_status()
        assert lender.status()["siblings"]["why_not_lending"] is None
        (answer,) = streams.answers()
    assert (answer.token_ids, answer.redirects) == (expected.token_ids, 1)


@pytest.mark.parametrize("fault", ["kill_rank", "crash_rank"])
def test_an_adapter_that_was_loaded_again_with_its_id_survives_a_restart(pods, models, tmp_path, fault: str) -> None:
    pod, case = pods[1], request(tokens(50, 4), 100, lora_path="second only")
    wait_for_siblings(pods)
    expected = case.run(pod.url)
    unload(pod.url, "second only").raise_for_status()
    load(pod.url, "second only", trained(models, tmp_path, 3)).raise_for_status()
    trained(models, tmp_path, 10)

    streams = Streams(pod.server, [case])
    streams.wait(5)
    getattr(pod, fault)()
    (answer,) = streams.answers()
    assert (answer.token_ids, answer.redirects > 0) == (expected.token_ids, True)
