"""SGLang's endpoints give each request a rid that the log shows as the client knows it. The group is simulated."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest
from sglang.srt.managers.io_struct import EmbeddingReqInput

from kevlar_testing.fakes.scripted_pod import scripted_pod
from sglang_kevlar.core.journal import WIRE_SEPARATOR
from sglang_kevlar.core.traced_rids import as_client_knows_it
from sglang_kevlar.http_common.request_ids import traced_rid

pytestmark = pytest.mark.gate

CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 2, "stream": False}
OLLAMA = CHAT | {"prompt": "hi", "options": {"num_predict": 2}}
#: SGLang would take a rid that begins so for a health check's.
HEADER = "HEALTH_CHECK 7"


def test_the_logged_rid_is_the_responses_id_or_else_its_header(models: Path, tmp_path_factory) -> None:
    with scripted_pod(models / "llama-f32", tmp_path_factory.mktemp("run")) as pod:

        def ask(path: str, body: dict) -> tuple[str, dict]:
            response = httpx.post(pod.url + path, json=body, headers={"x-request-id": HEADER}, timeout=60)
            rid = pod.requests[-1].rid.rpartition(WIRE_SEPARATOR)[0]
            return as_client_knows_it(rid), response.raise_for_status().json()

        for path, body in (("/v1/messages", CHAT), ("/api/chat", OLLAMA), ("/api/generate", OLLAMA)):
            assert ask(path, body)[0] == HEADER, path
        for path, body in (
            ("/v1/chat/completions", CHAT),
            ("/v1/completions", {"model": "m", "prompt": "hi", "max_tokens": 2}),
            ("/v1/responses", {"model": "m", "input": "hi", "max_output_tokens": 2}),
        ):
            logged, response = ask(path, body)
            assert logged == response["id"], path


@pytest.mark.parametrize(("text", "logged"), [("a", [HEADER]), (["a", "b"], [f"{HEADER}_0", f"{HEADER}_1"])])
def test_embeddings_are_logged_under_the_header(text: str | list[str], logged: list[str]) -> None:
    request = EmbeddingReqInput(text=text, rid=traced_rid("/v1/embeddings", [(b"x-request-id", HEADER.encode())]))
    request.normalize_batch_and_arguments()
    assert [*map(as_client_knows_it, [request.rid] if request.is_single else request.rid)] == logged
