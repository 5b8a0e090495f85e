"""Requests with adapters, logit processors, embeddings and sessions: invalid ones are refused and crash no group."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest
import torch
from safetensors.torch import load_file, save_file

from kevlar_testing.e2e.server import Server
from sglang_cpu import torchvision_shim

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")

torchvision_shim.install()  # `PROCESSOR` imports SGLang

FLAGS = ("--enable-lora", "--max-lora-rank", "16", "--lora-target-modules", "all", "--enable-custom-logit-processor")
GREEDY = {"temperature": 0, "max_new_tokens": 6, "ignore_eos": True}


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    log = tmp_path_factory.mktemp("server") / "log"
    with Server(models / "llama-f32", log, *FLAGS, "--enable-streaming-session", "--disable-radix-cache") as server:
        yield server
        assert [group["epoch"] for group in server.status()["groups"]] == [1, 1], server.log_end()


def ask(server: Server, path: str = "/generate", **fields: Any) -> httpx.Response:
    body = {"sampling_params": GREEDY, **fields} if path == "/generate" else fields
    answer = httpx.post(server.url + path, json=body, timeout=60)
    assert [group["epoch"] for group in server.status()["groups"]] == [1, 1], f"{fields}: {answer.text}"
    return answer


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"text": "a", "lora_id": "x"}, "no LoRA adapter has the id x"),
        ({"text": "a", "custom_logit_processor": "{}"}, "custom_logit_processor cannot be read: KeyError"),
        ({"text": "a", "custom_logit_processor": json.dumps({"callable": "00"})}, "cannot be read"),
        ({"input_embeds": [[0.1] * 127]}, "must have 128 numbers, got 127"),
        ({"input_embeds": [[0.1] * 128, [0.1] * 127]}, "must have 128 numbers, got 127, 128"),
        ({"input_embeds": [[1e300] * 128]}, "out of range"),
    ],
)
def test_a_harmful_request_is_refused_with_the_reason(server: Server, fields: dict[str, Any], reason: str) -> None:
    answer = ask(server, **fields)
    assert answer.status_code == 400 and reason in answer.text, answer.text


PROCESSOR = PROGRAMS / "raising_logit_processor.py"


def test_a_logit_processor_that_raises_fails_only_its_own_request(server: Server) -> None:
    program: dict[str, Any] = {"__name__": "__main__"}
    exec(PROCESSOR.read_text(), program)  # not imported: the class must be pickled by value
    processor = program["Raises"].to_str()

    def run(raises: bool) -> httpx.Response:
        sampling = {**GREEDY, "max_new_tokens": 40, "custom_params": {"raises": raises}}
        return ask(server, text="a", custom_logit_processor=processor, sampling_params=sampling)

    with ThreadPoolExecutor(8) as clients:
        bad, *good = clients.map(run, [True] + 7 * [False])
    assert bad.status_code == 400 and "this processor does not work" in bad.text
    assert {len(answer.json()["output_ids"]) for answer in good} == {40}


ADAPTERS: dict[str, tuple[dict[str, Any], Callable[[str, torch.Tensor], tuple[str, torch.Tensor]]]] = {
    "r is smaller than its weights": ({"r": 4}, lambda name, weight: (name, weight)),
    "of a wider model": ({}, lambda name, weight: (name, weight.repeat(1, 2) if "lora_A" in name else weight)),
    "of a deeper model": ({}, lambda name, weight: (name.replace("layers.1.", "layers.9."), weight)),
}


@pytest.mark.parametrize("what", ADAPTERS)
def test_an_incompatible_adapter_is_not_loaded(server: Server, models: Path, tmp_path: Path, what: str) -> None:
    changes, change = ADAPTERS[what]
    config = json.loads((models / "lora" / "adapter_config.json").read_text())
    (tmp_path / "adapter_config.json").write_text(json.dumps(config | changes))
    weights = dict(change(*item) for item in load_file(models / "lora" / "adapter_model.safetensors").items())
    save_file({name: weight.contiguous() for name, weight in weights.items()}, tmp_path / "adapter_model.safetensors")
    answer = ask(server, "/load_lora_adapter", lora_name=what, lora_path=str(tmp_path))
    assert answer.status_code == 400 and "does not fit" in answer.text, answer.text
    fits = ask(server, "/load_lora_adapter", lora_name=f"not {what}", lora_path=str(models / "lora"))
    assert fits.status_code == 200 and ask(server, text="a", lora_path=f"not {what}").status_code == 200


def test_input_embeddings_give_the_same_response_as_their_tokens(server: Server, models: Path) -> None:
    """The embeddings share a batch with prompts of token ids."""
    weights = load_file(next((models / "llama-f32").glob("*.safetensors")))
    embeddings = weights["model.embed_tokens.weight"]
    prompts = [[5 + n, 600, 7 * n, 1000][: 2 + n % 3] for n in range(6)]

    def run(fields: dict[str, Any]) -> Any:
        return ask(server, **fields).json()["output_ids"]

    with ThreadPoolExecutor(12) as clients:
        tokens = clients.map(run, [{"input_ids": prompt} for prompt in prompts])
        embedded = clients.map(run, [{"input_embeds": embeddings[prompt].tolist()} for prompt in prompts])
        assert list(tokens) == list(embedded)


# ---- sessions


class Session:
    def __init__(self, server: Server, streaming: bool) -> None:
        self._server = server
        self.id = ask(server, "/open_session", capacity_of_str_len=1000, streaming=streaming).json()

    def turn(self, text: str | list[str] = "def main(", sampling: dict[str, Any] | None = None, **params: Any) -> Any:
        params["id"] = self.id
        return ask(self._server, text=text, session_params=params, sampling_params={**GREEDY, **(sampling or {})})


def test_a_refused_turn_changes_nothing_in_a_streaming_session(server: Server) -> None:
    baseline = Session(server, streaming=True)
    expected = [baseline.turn(sampling={"max_new_tokens": count}).json()["output_ids"] for count in (6, 300, 6, 6)]
    session = Session(server, streaming=True)
    answers = [session.turn().json()["output_ids"]]
    long: list[Any] = []
    running = threading.Thread(target=lambda: long.append(session.turn(sampling={"max_new_tokens": 300})))
    running.start()
    server.wait(lambda status: any(group["running"] for group in status["groups"]), "turn that runs", 30)
    assert session.turn().status_code == 400
    running.join()
    answers += [long[0].json()["output_ids"], session.turn().json()["output_ids"]]
    for refused in (
        session.turn(sampling={"n": 2}),
        session.turn(["a", "b"]),
        session.turn(replace=True),
        session.turn(offset=2),
        session.turn(sampling={"regex": "("}),
    ):
        assert refused.status_code == 400, refused.text
    answers.append(session.turn().json()["output_ids"])
    assert answers == expected


def test_a_session_can_continue_without_new_text(server: Server) -> None:
    session = Session(server, streaming=True)
    answer = session.turn(sampling={"max_new_tokens": 12}).json()["output_ids"]
    other = Session(server, streaming=True)
    assert other.turn().json()["output_ids"] == answer[:6]
    more = ask(server, input_ids=[], session_params={"id": other.id}).json()
    assert more["output_ids"] == answer[6:]
