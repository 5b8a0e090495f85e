"""Real models, served by their Hugging Face hub names as a user would. transformers gives the reference outputs."""

from __future__ import annotations

import math
import wave
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import torch
from transformers import AutoModel, AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill

pytestmark = pytest.mark.slow

#: Each sentence extends the one before, so a server that cached an encoder's KV would reuse it.
SENTENCES = ["The ship left the harbour.", "The ship left the harbour at night.", "The ship left", "Soup is ready."]


@contextmanager
def served(tmp_path: Path, model: str, *flags: str, groups: int = 1) -> Iterator[Server]:
    with Server(Path(model), tmp_path / "log", "--max-total-tokens", "4096", *flags, groups=groups) as server:
        yield server


def post(server: Server, path: str, **body: Any) -> Any:
    response = httpx.post(f"{server.url}{path}", json={"model": "default", **body}, timeout=120)
    assert response.status_code == 200, response.text
    return response.json()


def test_encoder_embeddings_match_transformers(tmp_path: Path) -> None:
    name = "sentence-transformers/all-MiniLM-L6-v2"
    tokenizer, model = AutoTokenizer.from_pretrained(name), AutoModel.from_pretrained(name, dtype=torch.float32)
    with served(tmp_path, name) as server:
        for sentence in SENTENCES * 2:
            [found] = post(server, "/v1/embeddings", input=[sentence])["data"]
            with torch.no_grad():
                first = model(**tokenizer(sentence, return_tensors="pt")).last_hidden_state[0, 0]
            torch.testing.assert_close(torch.tensor(found["embedding"]), first / first.norm(), atol=1e-5, rtol=0)
        # A generation request would crash the scheduler of an embedding model.
        refused = httpx.post(f"{server.url}/generate", json={"text": SENTENCES[0]}, timeout=60)
        assert refused.status_code == 400 and "makes embeddings" in refused.text, refused.text


def test_reranker_scores_match_transformers(tmp_path: Path) -> None:
    name, query = "cross-encoder/ms-marco-MiniLM-L6-v2", "When did the ship leave?"
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForSequenceClassification.from_pretrained(name, dtype=torch.float32)
    with torch.no_grad():
        pairs = tokenizer([query] * len(SENTENCES), SENTENCES, return_tensors="pt", padding=True)
        expected = model(**pairs).logits[:, 0]
    with served(tmp_path, name, "--is-embedding") as server:
        for _ in range(2):
            found = post(server, "/v1/rerank", query=query, documents=SENTENCES)
            scores = {each["index"]: each["score"] for each in found}
            torch.testing.assert_close(torch.tensor([scores[n] for n in range(4)]), expected, atol=1e-4, rtol=0)


def test_a_response_survives_a_kill(tmp_path: Path) -> None:
    name, prompt, length = "distilbert/distilgpt2", "The capital of France is", 120
    tokenizer, model = AutoTokenizer.from_pretrained(name), AutoModelForCausalLM.from_pretrained(name)
    asked = tokenizer(prompt, return_tensors="pt")
    expected = model.float().generate(**asked, max_new_tokens=length, do_sample=False, pad_token_id=50256)
    with served(tmp_path, name, groups=2) as server:
        (answer,) = through_a_kill(server, [native("greedy", prompt=prompt, sampling={"max_new_tokens": length})])
    assert answer.redirects == 1
    assert answer.texts == [tokenizer.decode(expected[0, asked.input_ids.shape[1] :])]


def test_whisper_transcribes_a_recording(tmp_path: Path) -> None:
    recording = tmp_path / "bell.wav"
    with wave.open(str(recording), "wb") as file:
        file.setnchannels(1)
        file.setsampwidth(2)
        file.setframerate(44_100)
        tone = [int(8000 * math.sin(n * 440 * math.tau / 44_100)) if n // 11_000 % 2 else 0 for n in range(88_200)]
        file.writeframes(array("h", tone).tobytes())
    with served(tmp_path, "openai/whisper-tiny") as server, recording.open("rb") as file:
        answer = httpx.post(
            f"{server.url}/v1/audio/transcriptions",
            files={"file": file},
            data={"model": "openai/whisper-tiny", "language": "en"},
            timeout=120,
        )
    assert "bell" in answer.json()["text"], answer.text
