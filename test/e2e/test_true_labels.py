"""After crashes and overwritten files, ``weight_version`` names the weights that generated a response."""

from __future__ import annotations

import base64
import os
import pickle
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest
from safetensors.torch import load_file

from kevlar_testing import warm
from kevlar_testing.e2e.live_weights import post
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.model_edits import swap_tokens
from kevlar_testing.waiting import eventually
from sglang_cpu import pacing

pytestmark = [pytest.mark.gate, pytest.mark.slow]


class Sample(NamedTuple):
    token_ids: list[int]
    label: str


@pytest.fixture
def launch(models: Path, tmp_path: Path) -> Path:
    return shutil.copytree(models / "llama-f32", tmp_path / "launch")


@pytest.fixture
def checkpoint(other_weights: Path, tmp_path: Path) -> Path:
    return shutil.copytree(other_weights, tmp_path / "checkpoint")


def overwrite(folder: Path, source: Path) -> None:
    shutil.copyfile(source / "model.safetensors", folder / "next")
    (folder / "next").rename(folder / "model.safetensors")


def generate(server: Server, **constraint: object) -> httpx.Response:
    body = {"input_ids": tokens(20, 1), "sampling_params": {"temperature": 0, "max_new_tokens": 12, "ignore_eos": True}}
    return httpx.post(f"{server.url}/generate", json=body | {"weight_version": constraint or None}, timeout=120)


def sample(server: Server, **constraint: object) -> Sample:
    response = generate(server, **constraint).raise_for_status().json()
    label = response["meta_info"]["weight_version"]
    assert [span["version"] for span in response["meta_info"]["weight_versions"]] == [label]
    return Sample(response["output_ids"], label)


def sample_each_replica(server: Server) -> list[Sample]:
    samples = []
    for drained in (1, 0):
        post(server, f"/kevlar/groups/{drained}/drain")
        samples.append(sample(server))
        post(server, f"/kevlar/groups/{drained}/undrain")
    return samples


def reported_labels(server: Server) -> set[str]:
    replicas = {group["weight_version"] for group in server.status()["groups"]}
    return {server.get("/model_info").json()["weight_version"], *replicas}


def update(server: Server, folder: Path, label: str) -> None:
    post(server, "/update_weights_from_disk", model_path=str(folder), weight_version=label)


def restart_frontend(server: Server) -> None:
    starts = server.log.read_text().count("ready to roll")
    os.kill(server.frontend_pid(), signal.SIGKILL)
    eventually(lambda: server.log.read_text().count("ready to roll") > starts, 120)
    server.wait_ready()


def test_a_replica_copies_the_labels_weights_from_its_peer_when_their_files_have_changed(models, launch, checkpoint):
    with Server(launch, launch.with_name("log")) as server:
        at_launch = sample(server)
        overwrite(launch, checkpoint)
        kill(server)
        assert sample_each_replica(server) == [at_launch] * 2

        update(server, checkpoint, "1")
        updated = sample(server)
        assert updated.token_ids != at_launch.token_ids
        overwrite(checkpoint, models / "llama-f32")
        swap_tokens(checkpoint)
        restart_frontend(server)
        kill(server)
        assert sample_each_replica(server) == [updated] * 2

        (checkpoint / "model.safetensors").write_bytes(b"half written")
        kill(server)
        assert sample_each_replica(server) == [updated] * 2

        (checkpoint / "model.safetensors").unlink()
        kill(server)
        assert sample_each_replica(server) == [updated] * 2
        assert reported_labels(server) == {"1"}


@pytest.mark.parametrize("flags", ["", "--tokenizer-worker-num 2"])
def test_a_lone_replica_serves_an_overwritten_checkpoint_under_a_new_label(other_weights, launch, checkpoint, flags):
    with Server(launch, launch.with_name("log"), "--next-epoch", "off", *flags.split(), groups=1) as server:
        at_launch = sample(server)
        update(server, checkpoint, "1")
        updated = sample(server, exact_version=1)
        overwrite(checkpoint, launch)
        kill(server)
        replaced = sample(server)
        assert replaced.token_ids == at_launch.token_ids and replaced.label.startswith("1+replaced-")
        for _ in range(4):  # a connection reaches any frontend
            assert sample(server) == replaced and reported_labels(server) == {replaced.label}
            assert generate(server, exact_version=1).status_code == generate(server, min_version=1).status_code == 409

        overwrite(checkpoint, other_weights)
        kill(server)
        assert sample(server, exact_version=1, wait=30) == updated and reported_labels(server) == {"1"}

        overwrite(checkpoint, launch)
        kill(server)
        update(server, checkpoint, "2")
        assert sample(server, min_version=1) == Sample(at_launch.token_ids, "2") and reported_labels(server) == {"2"}


def test_a_lone_replica_stays_out_when_an_overwritten_checkpoint_has_another_tokenizer(launch, checkpoint):
    with Server(launch, launch.with_name("log"), "--next-epoch", "off", groups=1) as server:
        at_launch = sample(server)
        update(server, checkpoint, "1")
        overwrite(checkpoint, launch)
        swap_tokens(checkpoint)
        server.kill(0)
        status = server.wait(lambda s: "another tokenizer" in str(s["groups"][0]["cause"]), "the refusal", 120)
        assert status["groups"][0]["state"] != "ready"
        update(server, launch, "2")
        assert sample(server) == Sample(at_launch.token_ids, "2")


def send_bucket(server: Server, tensors: list[Any]) -> httpx.Response:
    body = {"serialized_named_tensors": [base64.b64encode(pickle.dumps(tensors)).decode()], "weight_version": "1"}
    return httpx.post(f"{server.url}/update_weights_from_tensor", json=body, timeout=120)


def test_the_rest_of_an_update_is_refused_after_all_replicas_have_lost_its_beginning(launch, checkpoint):
    tensors = [(name, tensor.clone()) for name, tensor in load_file(checkpoint / "model.safetensors").items()]
    buckets = tensors[::2], tensors[1::2]
    with Server(launch, launch.with_name("log")) as server:
        at_launch = sample(server)
        post(server, "/begin_weight_update")
        send_bucket(server, buckets[0]).raise_for_status()
        server.kill_all_at_once()
        server.wait_ready()
        refused = send_bucket(server, buckets[1])
        assert refused.status_code == 400 and "rolled back" in refused.text
        assert sample_each_replica(server) == [at_launch] * 2 and reported_labels(server) == {"default"}

        post(server, "/begin_weight_update")
        for bucket in buckets:
            send_bucket(server, bucket).raise_for_status()
        post(server, "/end_weight_update")
        from_buckets = sample(server)
        update(server, checkpoint, "1")
        assert from_buckets == sample(server) != at_launch


def test_an_update_that_fails_while_the_frontend_crashes_is_not_made(launch, tmp_path):
    (broken := tmp_path / "broken").mkdir()
    os.mkfifo(file := broken / "pytorch_model.bin")  # holds the rank in its load, until a writer opens it
    with Server(launch, tmp_path / "log") as server, ThreadPoolExecutor(1) as trainer:
        at_launch = sample(server)
        call = trainer.submit(update, server, broken, "new")
        eventually(lambda: "Update engine weights online from disk begin" in server.log.read_text(), 120)
        os.kill(server.frontend_pid(), signal.SIGKILL)
        assert isinstance(call.exception(), httpx.TransportError)
        with file.open("r+b", buffering=0):  # unlike "wb", this waits for no reader
            file.unlink()
            file.write_bytes(b"no checkpoint")
        server.wait(lambda s: sorted(group["epoch"] for group in s["groups"]) == [1, 2], "one restart")
        server.wait_ready()
        assert sample_each_replica(server) == [at_launch] * 2 and reported_labels(server) == {"default"}


@pytest.mark.parametrize("groups", [1, 2])
def test_other_weights_that_are_published_under_the_same_version_are_loaded(launch, checkpoint, tmp_path, groups):
    folder = tmp_path / "published"
    version = shutil.copytree(checkpoint, folder / "weight_v000007")
    flags = "--next-epoch", "off", "--published-weights", str(folder)
    with Server(launch, tmp_path / "log", *flags, groups=groups) as server:
        at_launch = sample(server)
        (folder / "latest").write_text("run-a/weight_v000007")
        server.wait(lambda s: s["published"]["weight_version"] == "7", "the first run's weights", 120)
        assert sample(server).token_ids != at_launch.token_ids
        overwrite(version, launch)
        (folder / "latest").write_text("run-b/weight_v000007")
        eventually(lambda: sample(server) == Sample(at_launch.token_ids, "7"), 120)


def test_tokens_keep_their_version_when_the_direct_report_of_their_start_is_lost(launch, checkpoint):
    env = {pacing.VARIABLE: "slowdown=4,load_s=0.1", warm.BROKEN: "late_start_reports"}
    with Server(launch, launch.with_name("log"), env=env) as server:
        streams = start_on(server, 0, [request(tokens(20, 1), 60)], 24)
        post(server, "/pause_generation", mode="retract")
        server.kill(0)
        update(server, checkpoint, "1")
        (before_update,) = streams.token_counts()
        post(server, "/continue_generation")
        streams.wait(before_update + 2)
        server.kill(server.serving_group())
        (answer,) = streams.answers()
        assert answer.redirects == 2
        (last,) = streams.last_events()
        assert last["meta_info"]["weight_versions"] == [
            {"version": "default", "start": 0, "end": before_update},
            {"version": "1", "start": before_update, "end": 60},
        ]
