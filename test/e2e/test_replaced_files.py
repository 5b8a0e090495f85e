"""When a model's files are replaced under a running server, no response mixes the old weights and the new ones."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.live_weights import post
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import flush, run_all, update
from kevlar_testing.model_edits import fine_tune
from sglang_kevlar.pod_protocol.weights_report import WEIGHTS_ID_FIELD

pytestmark = pytest.mark.gate
slow = pytest.mark.slow

CASES = [scored(500, 200, seed) for seed in (1, 2)]


@pytest.fixture
def model(models: Path, tmp_path: Path) -> Path:
    """A symbolic link to a copy of the model."""
    (tmp_path / "model").symlink_to(shutil.copytree(models / "llama-f32", tmp_path / "first"))
    return tmp_path / "model"


def move_link(model: Path) -> None:
    fine_tune(second := shutil.copytree(model, model.with_name("second")))
    model.unlink()
    model.symlink_to(second)


def through_a_kill(server: Server) -> list:
    server.wait_ready()
    streams = start_on(server, 0, CASES)
    kill(server)
    return streams.answers()


def check_resumed(server: Server, keeps_kv: bool = True) -> None:
    expected, answers = run_all(server, CASES), through_a_kill(server)
    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
    assert all(answer.redirects == 1 and (answer.recomputed < 500) == keeps_kv for answer in answers)


def labels_of_a_response(server: Server, **fields: object) -> set[str]:
    response = post(server, "/generate", text="Hi", sampling_params={"max_new_tokens": 1}, **fields)
    meta_info = response.json()["meta_info"]
    return {meta_info["weight_version"], *(span["version"] for span in meta_info["weight_versions"])}


def check_replaced(server: Server) -> None:
    assert all("files were replaced" in str(answer.error) for answer in through_a_kill(server))
    assert server.group(0)["weights_replaced"] and "The model's files were replaced" in server.log.read_text()
    label = server.group(0)["weight_version"]
    assert label.startswith("default+replaced-") and server.get("/model_info").json()["weight_version"] == label
    assert labels_of_a_response(server) == {label}
    answers = run_all(server, CASES)
    assert [answer.cached for answer in answers] == [0, 0]
    flush(server)
    assert largest_difference(run_all(server, CASES), answers) < LOGPROB_TOLERANCE


@pytest.mark.parametrize(
    ("replace", "flags"),
    [
        (fine_tune, ""),
        pytest.param(move_link, "--tp-size 2", marks=slow),
        pytest.param(fine_tune, "--keep-kv on", marks=slow),
    ],
)
def test_a_touch_costs_nothing_and_other_weights_end_a_lone_replicas_streams(model, tmp_path, replace, flags):
    with Server(model, tmp_path / "log", "--next-epoch", "off", *flags.split(), groups=1) as server:
        for file in model.iterdir():
            file.touch()
        check_resumed(server)
        assert server.get("/model_info").json()[WEIGHTS_ID_FIELD] == server.group(0)["weights_id"]
        replace(model)
        check_replaced(server)
        assert server.get("/model_info").json()[WEIGHTS_ID_FIELD] == ""


@slow
@pytest.mark.parametrize("flags", ["", "--keep-kv on", "--pp-size 2"])
def test_a_trainer_overwrites_its_folder_and_a_rank_crashes_before_it_says_so(models, model, tmp_path, flags):
    with Server(models / "llama-f32", tmp_path / "log", *flags.split(), groups=1) as server:
        update(server, model)
        fine_tune(model)
        check_replaced(server)
        update(server, model)
        assert not server.group(0)["weights_replaced"]
        check_resumed(server)


@slow
def test_streams_go_only_to_the_replica_that_has_their_weights(model, tmp_path):
    with Server(model, tmp_path / "log", env={warm.BROKEN: "uncopyable_weights"}) as server:
        expected = run_all(server, CASES)
        fine_tune(model)
        assert largest_difference(expected, through_a_kill(server)) < LOGPROB_TOLERANCE
        assert [group["weights_replaced"] for group in server.status()["groups"]] == [True, False]
        assert server.get("/model_info").json()["weight_version"] == "default"
        post(server, "/kevlar/groups/1/drain")
        assert labels_of_a_response(server) == {server.group(0)["weight_version"]} != {"default"}
        post(server, "/kevlar/groups/1/undrain")
        for _ in range(6):
            assert labels_of_a_response(server, weight_version={"exact_version": 0}) == {"default"}
        expected = start_on(server, 0, CASES).answers()
        assert largest_difference(expected, through_a_kill(server)) < LOGPROB_TOLERANCE, "they wait for group 0"
        streams = start_on(server, 1, CASES)
        server.kill(1)
        assert all("files were replaced" in str(answer.error) for answer in streams.answers())


@slow
@pytest.mark.parametrize("flags", ["", "--disable-features weights-guard"])
def test_no_kv_outlives_weights_that_cannot_be_identified(model, tmp_path, flags):
    with Server(
        model, tmp_path / "log", *flags.split(), groups=1, env={warm.BROKEN: "weights_without_files"}
    ) as server:
        check_resumed(server, keeps_kv=bool(flags))
        assert ("no KV cache is reused" in server.log.read_text()) == (not flags)
