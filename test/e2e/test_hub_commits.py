"""A new commit on the Hub changes nothing in a running server, and a restart does not ask the Hub."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from huggingface_hub import snapshot_download

from kevlar_testing.e2e import speculation
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens, update, wait_linked
from kevlar_testing.fakes.versioned_hub import VersionedHub
from kevlar_testing.waiting import eventually
from sglang_kevlar.client import ResumingTransport

pytestmark = pytest.mark.gate
slow = pytest.mark.slow

NAME = "publisher/model"
CASES = [scored(500, 200, seed) for seed in (1, 2)]
#: for replicas in a new interpreter, which do not slow down while pytest is busy
LONG_CASES = [request(tokens(100, seed), 2000) for seed in (1, 2)]


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with VersionedHub(tmp_path_factory.mktemp("home")) as hub:
        yield hub


@pytest.fixture(autouse=True)
def first(hub, models) -> str:
    return hub.push(NAME, models / "llama-f32")


def serve(hub, log: Path, *flags: str, groups: int = 1, **env: str) -> Server:
    return Server(Path(NAME), log, "--next-epoch", "off", *flags, groups=groups, env=hub.env | env, cold=bool(env))


def assert_unchanged(expected, answers) -> None:
    assert largest_difference(expected, answers) < LOGPROB_TOLERANCE


def restart_frontend(server: Server) -> None:
    starts = server.log.read_text().count("ready to roll")
    os.kill(server.frontend_pid(), signal.SIGKILL)
    eventually(lambda: server.log.read_text().count("ready to roll") > starts, 120)
    server.wait_ready()


@pytest.mark.parametrize("groups", [1, pytest.param(2, marks=slow)])
def test_no_kill_changes_a_response_or_asks_the_hub(hub, first, other_weights, tmp_path, groups):
    chat = {"model": NAME, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 8, "temperature": 0}
    with serve(hub, tmp_path / "log", groups=groups) as server:
        expected = run_all(server, CASES)
        reply = httpx.post(f"{server.url}/v1/chat/completions", json=chat, timeout=60).json()
        hub.push(NAME, other_weights, {"chat_template.jinja": b"another template"})
        snapshot_download(NAME, endpoint=hub.url, cache_dir=hub.cache)  # another program moves `main` in the cache
        hub.requests.clear()
        for process in ("rank", "supervisor"):
            wait_linked(server)
            streams = start_on(server, 0, CASES)
            kill(server, process)
            answers = streams.answers()
            assert_unchanged(expected, answers)
            assert all(answer.redirects == 1 and answer.recomputed < 100 for answer in answers)
        restart_frontend(server)
        assert_unchanged(expected, start_on(server, 0, CASES).answers())
        again = httpx.post(f"{server.url}/v1/chat/completions", json=chat, timeout=60).json()
        assert (again["choices"], again["usage"]) == (reply["choices"], reply["usage"])
        assert server.status()["commits"] == {f"{NAME}@main": first}
        assert server.get("/model_info").json()["model_path"] == NAME
        assert not hub.requests, "\n".join(hub.requests)


@slow
@pytest.mark.parametrize("flags", [[], ["--tokenizer-worker-num", "2"]])
def test_an_update_resolves_its_name_once_too(hub, models, other_weights, tmp_path, flags):
    with serve(hub, tmp_path / "log", *flags) as server:
        before = run_all(server, CASES)
        hub.push(NAME, other_weights)
        update(server, NAME)
        expected = run_all(server, CASES)
        assert expected[0].token_ids != before[0].token_ids
        hub.push(NAME, models / "llama-f32")
        snapshot_download(NAME, endpoint=hub.url, cache_dir=hub.cache)
        hub.requests.clear()
        streams = start_on(server, 0, CASES * 4)
        kill(server)
        assert_unchanged(expected * 4, streams.answers())
        assert not hub.requests, "\n".join(hub.requests)


@slow
def test_a_new_launch_resolves_anew_and_a_new_model_card_is_the_same_weights(hub, models, tmp_path):
    with serve(hub, tmp_path / "first", "--download-dir", str(tmp_path / "weights")) as server:
        weights_id = server.group(0)["weights_id"]
    second = hub.push(NAME, models / "llama-f32", {"README.md": b"A better card"})
    for env in {}, {"HF_HUB_OFFLINE": "1"}:
        with serve(hub, tmp_path / "second", **env) as server:
            assert server.status()["commits"] == {f"{NAME}@main": second}
            assert server.group(0)["weights_id"] == weights_id is not None


@slow
def test_a_cache_of_an_older_client_serves_a_model_and_its_adapter_without_the_hub(models, tmp_path):
    flags = "--enable-lora", "--lora-paths", "own=publisher/adapter"
    cases = [request(tokens(50, 1), 40, lora_path="own")]
    with VersionedHub(tmp_path / "home") as hub:
        # After a 401 for the index, SGLang's own start fails unless the cache has one.
        index = {"weight_map": {"lm_head.weight": "model.safetensors"}}
        hub.push(NAME, models / "llama-f32", {"model.safetensors.index.json": json.dumps(index).encode()})
        hub.push("publisher/adapter", models / "lora")
        with serve(hub, tmp_path / "log", *flags) as server:
            expected = run_all(server, cases)
        assert not expected[0].error
        for listings in hub.cache.glob("*/trees"):
            shutil.rmtree(listings)
        hub.failure = 401
        for env in {"HF_HUB_OFFLINE": "1"}, {}:
            with serve(hub, tmp_path / "log", *flags, **env) as server:
                assert_same(expected, run_all(server, cases))


@slow
def test_a_revision_leaves_main_alone_and_is_the_only_commit_in_the_status(models, other_weights, tmp_path):
    with VersionedHub(tmp_path / "home") as hub:
        hub.push(NAME, models / "llama-f32")
        first = hub.tags["v1"] = hub.download(NAME)
        hub.push(NAME, other_weights)
        with serve(hub, tmp_path / "log", "--revision", "v1") as server:
            assert server.status()["commits"] == {f"{NAME}@v1": first}
        for revision in "main", "v1":
            assert (
                Path(snapshot_download(NAME, revision=revision, cache_dir=hub.cache, local_files_only=True)).name
                == first
            )


@slow
@pytest.mark.parametrize("groups", [1, 2])
def test_after_an_update_a_pruned_cache_needs_only_the_new_commit(models, other_weights, tmp_path, groups):
    def download_and_prune(folder: Path) -> str:
        old, new = hub.main[NAME], hub.push(NAME, folder)
        hub.download(NAME)
        shutil.rmtree(hub.cache / f"models--{NAME.replace('/', '--')}" / "snapshots" / old)
        return new

    with VersionedHub(tmp_path / "home") as hub:
        hub.push(NAME, models / "llama-f32")
        hub.download(NAME)
        with serve(hub, tmp_path / "log", groups=groups, HF_HUB_OFFLINE="1") as server:
            second = download_and_prune(other_weights)
            update(server, NAME)
            expected, weights_id = run_all(server, CASES), server.group(0)["weights_id"]
            for process in "rank", "supervisor":
                wait_linked(server)
                streams = start_on(server, 0, CASES)
                kill(server, process)
                answers = streams.answers()
                assert_unchanged(expected, answers)
                assert all(answer.redirects == 1 and answer.recomputed < 100 for answer in answers)
            restart_frontend(server)
            assert_unchanged(expected, start_on(server, 0, CASES).answers())
            assert server.group(0)["weights_id"] == weights_id
            download_and_prune(models / "llama-f32")
            server.kill(0)
            named = re.compile(rf"{NAME} \(commit {second}\),? are (gone|missing)")
            eventually(lambda: named.search(server.log.read_text()), 120)


@slow
def test_a_server_exits_soon_and_names_the_commit_that_a_pruned_cache_has_lost(models, tmp_path):
    with VersionedHub(tmp_path / "home") as hub:
        first = hub.push(NAME, models / "llama-f32")
        hub.download(NAME)
        with serve(hub, tmp_path / "log", HF_HUB_OFFLINE="1") as server:
            shutil.rmtree(hub.cache)
            hub.push(NAME, models / "llama-f32")
            hub.download(NAME)
            server.kill(0)
            assert server.process.wait(300) == 1, server.log_end()
            last_words = server.log.read_text().partition("only a new launch can use the model's files")[2]
            assert f"{NAME} (commit {first}), are gone" in last_words


@slow
def test_a_replica_that_joins_later_with_an_empty_cache_serves_the_first_commit(hub, other_weights, tmp_path):
    cluster = Cluster(tmp_path)
    with serve(hub, tmp_path / "log", *cluster.listen) as server, ExitStack() as stack:
        expected = run_all(server, CASES)
        hub.push(NAME, other_weights)
        late = cluster.join("late", env=hub.env | {"HF_HOME": str(tmp_path / "home")})
        stack.callback(late.stop)
        late.wait_ready(server)
        assert_unchanged(expected, start_on(server, late.group(server)["id"], CASES).answers())
        assert late.group(server)["weights_id"] == server.group(0)["weights_id"]


@slow
def test_adapters_keep_their_commit_on_a_host_that_joins_later(hub, models, tmp_path):
    names = {"at_start": "publisher/at-start", "by_call": "publisher/by-call"}
    for name in names.values():
        hub.push(name, models / "lora")
    cases = [request(tokens(50, 1), 40, lora_path=adapter) for adapter in names]
    cluster = Cluster(tmp_path)
    flags = "--enable-lora", "--max-lora-rank", "16", "--lora-paths", f"at_start={names['at_start']}"
    with serve(hub, tmp_path / "log", *flags, *cluster.listen) as server, ExitStack() as stack:
        body = {"lora_name": "by_call", "lora_path": names["by_call"]}
        httpx.post(f"{server.url}/load_lora_adapter", json=body, timeout=60).raise_for_status()
        expected = run_all(server, cases)
        assert not any(answer.error for answer in expected)
        for name in names.values():
            hub.push(name, models / "lora", {"adapter_model.safetensors": b"broken"})
        late = cluster.join("late", env=hub.env | {"HF_HOME": str(tmp_path / "home")})
        stack.callback(late.stop)
        late.wait_ready(server)
        assert_same(expected, start_on(server, late.group(server)["id"], cases).answers())


@slow
def test_a_draft_a_tokenizer_and_remote_code_keep_their_commits(hub, models, tmp_path):
    model, draft = models / "llama-f32", Path(speculation.flags_of(models, "EAGLE")["speculative_draft_model_path"])
    settings = json.loads((model / "tokenizer_config.json").read_text())
    settings |= {"tokenizer_class": "Own", "auto_map": {"AutoTokenizer": [None, "publisher/code--own.Own"]}}
    code = b"from transformers import PreTrainedTokenizerFast\nclass Own(PreTrainedTokenizerFast): pass\n"
    first = {
        "publisher/draft": hub.push("publisher/draft", draft),
        "publisher/words": hub.push("publisher/words", model, {"tokenizer_config.json": json.dumps(settings).encode()}),
        "publisher/code": hub.push("publisher/code", tmp_path, {"own.py": code}),
    }
    flags = [*speculation.command_line(models, "EAGLE"), "--speculative-draft-model-path", "publisher/draft"]
    with serve(hub, tmp_path / "log", *flags, "--tokenizer-path", "publisher/words", "--trust-remote-code") as server:
        expected = run_all(server, CASES)
        for name in first:
            hub.push(name, model, dict.fromkeys(("model.safetensors", "tokenizer.json", "own.py"), b"broken"))
            snapshot_download(name, endpoint=hub.url, cache_dir=hub.cache)
        hub.requests.clear()
        kill(server, "supervisor")
        restart_frontend(server)
        assert_unchanged(expected, run_all(server, CASES))
        assert {name: server.status()["commits"][f"{name}@main"] for name in first} == first
        assert not hub.requests, "\n".join(hub.requests)


@slow
def test_a_later_frontend_without_replicas_adopts_their_commit(hub, first, other_weights, tmp_path):
    one, other = Cluster(tmp_path), Cluster(tmp_path)
    with ExitStack() as stack:
        replica = one.join("replica", frontends=f"{one.address},{other.address}", env=hub.env)
        stack.callback(replica.stop)
        early = stack.enter_context(serve(hub, tmp_path / "early", *one.listen, groups=0))
        expected = run_all(early, CASES)
        config = json.loads((other_weights / "config.json").read_text()) | {"max_position_embeddings": 600}
        hub.push(NAME, other_weights, {"config.json": json.dumps(config).encode()})
        late = stack.enter_context(serve(hub, tmp_path / "late", *other.listen, groups=0))
        for frontend in early, late:
            assert frontend.status()["commits"] == {f"{NAME}@main": first}
            assert_unchanged(expected, run_all(frontend, CASES))


@slow
def test_a_peer_frontend_whose_replica_has_the_new_commit_does_not_continue_a_stream(hub, other_weights, tmp_path):
    clusters = {name: Cluster(tmp_path) for name in ("early", "late")}
    peers = ",".join(f"{name}={cluster.address}" for name, cluster in clusters.items())
    with ExitStack() as stack:
        servers = []
        for name, cluster in clusters.items():
            flags = *cluster.listen, "--peers", peers, "--frontend-name", name
            stack.callback(cluster.join(f"of-{name}", env=hub.env).stop, signal.SIGKILL)
            servers.append(stack.enter_context(serve(hub, tmp_path / name, *flags, groups=0)))
            hub.push(NAME, other_weights)
        early, late = servers
        early.wait(lambda status: [peer["state"] for peer in status["frontends"]] == ["current"], "its peer", 60)
        assert run_all(early, CASES)[0].token_ids != run_all(late, CASES)[0].token_ids
        http = stack.enter_context(
            httpx.Client(transport=ResumingTransport(base_urls=[early.url, late.url]), timeout=60)
        )
        lines = stack.enter_context(http.stream("POST", f"{early.url}/generate", json=LONG_CASES[0].body)).iter_lines()
        for _ in range(20):
            next(lines)
        early.stop(signal.SIGKILL)
        assert any("files were replaced" in line for line in lines)
