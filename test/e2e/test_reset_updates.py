"""A reset keeps updated weights and LoRA adapters, and the canary that it needs for them is in no trainer's way."""

from __future__ import annotations

import asyncio
import base64
import pickle
import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from safetensors.torch import load_file, save_file

from kevlar_testing.clients.trainers import Broadcaster, buckets
from kevlar_testing.e2e import live_weights
from kevlar_testing.e2e.cases import Answer
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.live_weights import post
from kevlar_testing.e2e.raised_faults import IN_LOGITS, IN_LORA, IN_RESULT, IN_SAMPLER, INJECTED, RaisedFaults
from kevlar_testing.e2e.resets import FLAGS, MARKED, NO_AUDITS, TP_2, last_recovery, marked, ranks, servers, through
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import RECOMPUTED, assert_same, request, tokens, update

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def faults(tmp_path: Path) -> RaisedFaults:
    return RaisedFaults(tmp_path / "faults", has_probation=False)


@pytest.fixture
def serve(models: Path, tmp_path: Path) -> Iterator[Callable[..., Server]]:
    with servers(models, tmp_path) as start:
        yield start


@pytest.fixture
def adapters(models: Path, tmp_path: Path) -> list[Path]:
    """Two adapters with opposite effects."""
    other = Path(shutil.copytree(models / "lora", tmp_path / "other-lora"))
    file = other / "adapter_model.safetensors"
    save_file({name: -tensor if "lora_B" in name else tensor for name, tensor in load_file(file).items()}, file)
    return [models / "lora", other]


def send_bucket(server: Server, bucket: list[tuple[str, Any]]) -> None:
    payloads = [base64.b64encode(pickle.dumps(bucket)).decode()] * server.get("/server_info").json()["num_gpus"]
    post(server, "/update_weights_from_tensor", serialized_named_tensors=payloads)


def weight_version(server: Server) -> str:
    body = {"input_ids": tokens(5, 1), "sampling_params": {"max_new_tokens": 1}}
    return post(server, "/generate", **body).json()["meta_info"]["weight_version"]


class Updates:
    """Changes the weights of a server and its adapter "policy", and knows what the server should have."""

    def __init__(self, server: Server, checkpoints: list[Path], adapters: list[Path], folder: Path) -> None:
        self._server, self._checkpoints, self._adapters, self._folder = server, checkpoints, adapters, folder
        #: the places of what is loaded in ``checkpoints`` and ``adapters``
        self.weights, self.adapter = 0, 0
        self.version = 0

    def from_disk(self) -> None:
        """As trainers do, it deletes the files afterwards."""
        self.weights, self.version = 1 - self.weights, self.version + 1
        copy = shutil.copytree(self._checkpoints[self.weights], self._folder / f"step {self.version}")
        post(self._server, "/update_weights_from_disk", model_path=str(copy), weight_version=str(self.version))
        shutil.rmtree(copy)

    def from_tensors(self) -> None:
        self.weights, self.version = 1 - self.weights, self.version + 1
        tensors = [each for bucket in buckets(self._checkpoints[self.weights]) for each in bucket]
        post(self._server, "/pause_generation", mode="retract")
        live_weights.update(self._server, tensors, str(self.version))
        post(self._server, "/continue_generation")

    def version_only(self) -> None:
        self.version += 1
        post(self._server, "/update_weight_version", new_version=str(self.version))

    def replace_adapter(self) -> None:
        self.adapter = 1 - self.adapter
        post(self._server, "/unload_lora_adapter", lora_name="policy")
        post(self._server, "/load_lora_adapter", lora_name="policy", lora_path=str(self._adapters[self.adapter]))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("flags", "exceptions"), [((), 50), (TP_2, 12)], ids=["TP 1", "TP 2"])
def test_exceptions_between_updates_and_loads_of_adapters_read_no_weights_and_change_no_response(
    serve, faults, models, other_weights, adapters, tmp_path, flags, exceptions
) -> None:
    server = serve(faults, *flags, "--lora-paths", f"policy={adapters[0]}", "--weight-version", "0")
    updates = Updates(server, [models / "llama-f32", other_weights], adapters, tmp_path)
    cases = {False: MARKED, True: marked(lora_path="policy")}

    def state(has_adapter: bool) -> tuple[int, int | None]:
        return updates.weights, updates.adapter if has_adapter else None

    expected: dict[tuple[int, int | None], Answer] = {}
    for change in (updates.replace_adapter, updates.from_disk) * 2:
        change()
        expected |= {state(has_adapter): case.run(server.url) for has_adapter, case in cases.items()}
    assert len({str(answer.token_ids) for answer in expected.values()}) == 6

    chance = random.Random(exceptions)
    changes = [updates.from_disk, updates.from_tensors, updates.version_only, updates.replace_adapter]
    for _ in range(exceptions):
        for change in chance.sample(changes, chance.choice([1, 2])):
            change()
        reads, has_adapter = faults.file_reads, chance.random() < 0.5
        faults.plant(chance.choice([IN_RESULT, IN_SAMPLER, IN_LOGITS]), error=INJECTED, tokens=40)
        answer = through(server, expected[state(has_adapter)], "reset", "off", cases[has_adapter])
        assert answer.recomputed <= RECOMPUTED
        assert_same([expected[state(not has_adapter)]], [cases[not has_adapter].run(server.url)])
        assert faults.file_reads == reads and weight_version(server) == str(updates.version)
    assert faults.loads == len(ranks(server))


def test_a_failure_between_buckets_or_with_released_memory_means_new_processes_with_the_right_weights(
    serve, faults, models, other_weights
) -> None:
    """No forward pass runs then, so the failure is the detokenizer's, which otherwise leads to a reset too."""
    server = serve(faults, groups=2)
    update(server, other_weights)
    expected = MARKED.run(server.url)
    update(server, models / "llama-f32")

    def fail(group: int) -> None:
        before = ranks(server, group)
        server.kill(group, "detokenizer")
        server.wait(lambda status: status["groups"][group]["pids"].get("ranks") not in (None, [], before), "ranks", 120)

    def check_group_alone(group: int) -> None:
        server.wait_ready()
        post(server, f"/kevlar/groups/{1 - group}/drain")
        assert_same([expected], [MARKED.run(server.url)])
        post(server, f"/kevlar/groups/{1 - group}/undrain")

    Streams(server, [MARKED] * 4).answers()  # both replicas record a canary, which the update has to end
    first, *others = buckets(other_weights)
    post(server, "/begin_weight_update")
    send_bucket(server, first)
    fail(0)
    assert last_recovery(server) == ("new_processes", "changed_state")
    for bucket in others:
        send_bucket(server, bucket)
    post(server, "/end_weight_update")
    check_group_alone(0)
    check_group_alone(1)

    post(server, "/release_memory_occupation", tags=["kv_cache"])
    fail(1)
    assert last_recovery(server) == ("new_processes", "changed_state")
    server.wait_ready()
    post(server, "/resume_memory_occupation", tags=["kv_cache"])
    check_group_alone(1)


def test_an_exception_while_an_update_is_open_or_memory_is_released_means_new_processes(
    serve, faults, other_weights
) -> None:
    """Without a pause and the memory saver, SGLang generates meanwhile. A lone replica loses the open update."""
    server = serve(faults)
    expected = MARKED.run(server.url)
    post(server, "/begin_weight_update")
    send_bucket(server, next(buckets(other_weights)))
    faults.plant(IN_RESULT, error=INJECTED)
    interrupted = MARKED.run(server.url)
    assert interrupted.error and faults.has_struck(), "a response has gone on with other weights"
    assert last_recovery(server) == ("new_processes", "changed_state")
    assert_same([expected], [MARKED.run(server.url)])

    post(server, "/release_memory_occupation", tags=["cuda_graph"])
    faults.plant(IN_RESULT, error=INJECTED)
    through(server, expected, "new_processes", "changed_state")
    post(server, "/resume_memory_occupation", tags=["cuda_graph"])
    faults.plant(IN_RESULT, error=INJECTED)
    through(server, expected, "reset", "off")


def test_no_admin_call_fails_for_a_canary_that_outlasts_the_request_that_began_it(serve, faults, adapters) -> None:
    server = serve(faults, "--enable-lora", "--max-lora-rank", "16", "--lora-target-modules", "all")
    calls = [
        lambda: post(server, "/flush_cache"),
        lambda: post(server, "/unload_lora_adapter", lora_name="policy"),
        lambda: post(server, "/pause_generation", mode="in_place") and post(server, "/flush_cache"),
    ]
    faults.plant(damage="slow canary", tokens=0)
    MARKED.run(server.url)
    for call in calls:
        post(server, "/load_lora_adapter", lora_name="policy", lora_path=str(adapters[0]))
        assert request(tokens(10, 1), 1, lora_path="policy").run(server.url).done
        call()
        post(server, "/continue_generation")
        httpx.post(f"{server.url}/unload_lora_adapter", json={"lora_name": "policy"}, timeout=60)
    assert server.status()["failovers"] == []


@pytest.mark.parametrize("mode", ["retract", "in_place"])
def test_requests_that_go_on_through_an_update_give_it_a_canary(serve, faults, models, mode) -> None:
    server = serve(faults)
    before, streams = ranks(server), Streams(server, [request(tokens(20, 2), 600)])
    streams.wait(1)
    post(server, "/pause_generation", mode=mode)
    post(server, "/update_weights_from_disk", model_path=str(models / "llama-f32"), flush_cache=mode == "retract")
    post(server, "/continue_generation")
    streams.wait(400)
    server.kill(0, "detokenizer")
    streams.answers()  # it ends, because no replica has the weights with which it began
    assert last_recovery(server) == ("reset", "off") and ranks(server) == before


def test_damage_to_updated_weights_or_to_an_adapter_means_new_processes(serve, faults, other_weights, adapters) -> None:
    server = serve(faults, "--lora-paths", f"policy={adapters[0]}")
    case = marked(lora_path="policy")
    update(server, other_weights)
    expected = case.run(server.url)
    faults.plant(IN_LORA, error=INJECTED)
    through(server, expected, "new_processes", "in_layers", case)
    faults.plant(IN_RESULT, error=INJECTED)  # these ranks have got the update from the log
    through(server, expected, "reset", "off", case)
    for damage in ("weights", "adapters"):
        faults.plant(IN_RESULT, damage=damage, error=INJECTED)
        through(server, expected, "new_processes", "canary", case)


def test_ranks_stay_in_a_trainers_process_group_through_a_reset(serve, faults, models, other_weights, tmp_path) -> None:
    server = serve(faults, "--trainer-members", "off")
    expected = MARKED.run(server.url)

    async def train() -> None:
        trainer = Broadcaster(server.url, [models / "llama-f32", other_weights], tmp_path, 0)
        await trainer.connect()
        for _ in range(2):
            await trainer.update()
            await trainer.update()
            faults.plant(IN_RESULT, error=INJECTED)
            await asyncio.to_thread(through, server, expected, "reset", "off")

    asyncio.run(train())


def test_a_remote_replica_resets_after_an_update(models, other_weights, tmp_path, faults) -> None:
    cluster = Cluster(tmp_path)
    server = Server(models / "llama-f32", tmp_path / "log", *FLAGS[2:], *NO_AUDITS, *cluster.listen, groups=0)
    remote = cluster.join("remote", "--next-epoch", "off", env=faults.environment)
    try:
        remote.wait_ready(server)
        update(server, other_weights)
        expected, reads = MARKED.run(server.url), faults.file_reads
        faults.plant(IN_RESULT)
        assert_same([expected], [MARKED.run(server.url)])
        assert last_recovery(server) == ("reset", "off") and faults.file_reads == reads
    finally:
        remote.stop()
        server.stop()
