"""Two pods with a cluster key and no siblings stand behind a default router, and load pictures from URLs."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.conformance.verdict import Verdict, judge
from kevlar_testing.e2e.images import png
from kevlar_testing.e2e.pod_fleet import PodFleet
from kevlar_testing.e2e.pods import MODEL_NAME, KevlarPod, running_pods
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.worker_pool import TIMEOUT_S
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CHAT = "/v1/chat/completions"
PICTURES = ("same.png", "changed.png", "expired.png")


@contextlib.contextmanager
def serving_files(folder: Path) -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(folder))) as http:
        thread = threading.Thread(target=http.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{http.server_port}"
        finally:
            http.shutdown()
            thread.join()


def about(url: str) -> dict[str, Any]:
    content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "What is it?"}]
    sampling = {"temperature": 0, "max_tokens": 200, "ignore_eos": True}
    return {"model": MODEL_NAME, "messages": [{"role": "user", "content": content}], "stream": True, **sampling}


def test_streams_stay_in_a_drain_and_resume_after_a_kill_only_with_the_same_picture(
    models: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder, pictures = tmp_path_factory.mktemp("pods"), tmp_path_factory.mktemp("pictures")
    for seed, name in enumerate(PICTURES):
        (pictures / name).write_bytes(png(112, 84, seed))
    key = {keys.ENVIRONMENT: keys.generate()}
    with (
        serving_files(pictures) as files,
        running_pods(KevlarPod, 2, models / "vision-f32", folder, "--allow-private-media-hosts", env=key) as pods,
        Server(None, folder / "router.log", behind=[pod.url for pod in pods]) as router,
        ThreadPoolExecutor(len(PICTURES)) as threads,
    ):

        def tell(group: int, action: str) -> None:
            httpx.post(f"{router.url}/kevlar/groups/{group}/{action}?grace=0", timeout=TIMEOUT_S).raise_for_status()

        fleet = PodFleet(pods, router)
        baseline = ask(router.url, CHAT, about(f"{files}/same.png"), TIMEOUT_S)
        tell(1, "drain")
        pods[0].faults.plant(decode_s=0.3)
        same, changed, expired = answers = [Answer() for _ in PICTURES]
        for name, answer in zip(PICTURES, answers, strict=True):
            threads.submit(ask, router.url, CHAT, about(f"{files}/{name}"), TIMEOUT_S, into=answer)
        eventually(lambda: all(answer.events > 3 for answer in answers), TIMEOUT_S)
        (pictures / "changed.png").write_bytes(png(112, 84, len(PICTURES)))
        (pictures / "expired.png").unlink()
        tell(1, "undrain")
        tell(0, "drain")
        events = same.events
        eventually(lambda: same.events > events + 10, TIMEOUT_S)
        assert not router.status()["failovers"] and not any(answer.ended for answer in answers)
        try:
            fleet.signal(0, signal.SIGKILL)
            eventually(lambda: all(answer.ended for answer in answers), TIMEOUT_S)
        finally:
            fleet.remove_signalled()
        assert router.status()["mode"]["default"] == "token"
    assert (judge(baseline, same, exact=True).verdict, same.approximate) == (Verdict.EXACT, "")
    assert "other media" in changed.error and "cannot be resumed" in expired.error
