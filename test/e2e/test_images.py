"""Requests with images: failover, every way to send an image, and no leaks in shared memory."""

from __future__ import annotations

import base64
import io
import os
import signal
import threading
import time
import wave
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest

from kevlar_testing.e2e.cases import Answer, Case, native
from kevlar_testing.e2e.images import about, png, url_of
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import BEFORE, start_on, through_a_kill
from kevlar_testing.e2e.token_requests import RECOMPUTED
from kevlar_testing.processes import memfds
from kevlar_testing.waiting import eventually, gone

pytestmark = pytest.mark.gate

PYTHONPATH = os.environ.get("PYTHONPATH", "")
#: Its features take 21.5 MiB, and its prefill takes long enough for a kill to land in it.
LARGE = (1120, 840)
FLAGS = ("--media-memory", "22", "--chunked-prefill-size", "64")
FLAGS += ("--allow-private-media-hosts",)  # for the tests' own file server


def kept(server: Server) -> list[str]:
    """The names of the server's multimodal feature files that its frontend holds."""
    ours = f"{server.launch_id()}-media"
    return [name for name in memfds(server.frontend_pid()) if ours in name]


def wait_media_released(server: Server) -> None:
    gone(lambda: kept(server))


def flush(server: Server) -> None:
    deadline = time.monotonic() + 20
    # A group that has just responded may not be idle yet.
    while (answer := httpx.post(server.url + "/flush_cache", timeout=30)).status_code != 200:
        assert time.monotonic() < deadline, answer.text
        time.sleep(0.2)


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with Server(models / "vision-f32", tmp_path_factory.mktemp("images") / "log", *FLAGS) as server:
        yield server


def through_kill(server: Server, case: Case, tokens: int = BEFORE) -> Answer:
    """Run the case, and kill its rank when the response has ``tokens`` tokens."""
    server.wait_ready()
    flush(server)
    (answer,) = through_a_kill(server, [case], tokens)
    return answer


@pytest.mark.timeout(600)
@pytest.mark.parametrize("images", [pytest.param(0, marks=pytest.mark.slow), 2])
def test_a_response_survives_a_kill(server: Server, images: int) -> None:
    case = about(*[png(112, 56 + 28 * number, number) for number in range(images)], tokens=200)
    expected = case.run(server.url)
    moved = through_kill(server, case)
    assert moved.redirects == 1 and moved.recomputed <= RECOMPUTED, moved.recomputed
    assert expected.difference(moved) is None
    wait_media_released(server)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_response_survives_a_kill_during_image_prefill(server: Server) -> None:
    case = about(png(*LARGE, 3))
    expected = case.run(server.url)
    moved = through_kill(server, case, 0)
    (prompt, _) = expected.choices[0].usage
    # Chunks that were replicated before the kill are not recomputed. After the prefill, few tokens would be.
    assert moved.redirects == 1 and RECOMPUTED < moved.recomputed <= prompt, "the kill came after the prefill"
    assert expected.difference(moved) is None
    wait_media_released(server)


def test_images_that_differ_only_in_shape_are_distinguished(server: Server) -> None:
    wide, square = about(png(224, 56)), about(png(112, 112))
    flush(server)
    alone = square.run(server.url)
    flush(server)
    assert wide.run(server.url).token_ids != alone.token_ids
    assert square.run(server.url).difference(alone) is None


def test_image_memory_limit_is_enforced(server: Server) -> None:
    """One large image fits exactly."""
    wait_media_released(server)
    for seed in range(3):
        answer = about(png(*LARGE, seed), tokens=2, stream=seed == 1).run(server.url)
        assert answer.status == 200, answer
    with ThreadPoolExecutor(3) as pool:
        running = pool.submit(about(png(*LARGE, 5), tokens=300).run, server.url)
        server.serving_group()
        later = [pool.submit(about(png(*LARGE, 5), tokens=2, stream=each).run, server.url) for each in (True, False)]
        eventually(lambda: sum(load["num_waiting_reqs"] for load in server.get("/v1/loads").json()["loads"]) >= 2, 60)
        assert native("text").run(server.url).status == 200
        assert [each.result().status for each in (running, *later)] == [200] * 3
    # The batch's first request has begun when the second finds no free memory, and a retry would find none either.
    one = about(png(*LARGE, 5), tokens=2000, stream=False).body
    batch = {**one, "text": [one["text"]] * 2, "image_data": [one["image_data"], [url_of(png(*LARGE, 6))]]}
    assert httpx.post(server.url + "/generate", json=batch, timeout=60).status_code == 400
    wait_media_released(server)
    too_large = httpx.post(server.url + "/generate", json=about(png(1120, 1120, 1)).body, timeout=60)
    assert too_large.status_code == 400 and "--media-memory" in too_large.text


def test_nothing_leaks_when_a_client_disconnects(server: Server) -> None:
    case = about(png(112, 112, 1), tokens=2000)
    with httpx.stream("POST", server.url + "/generate", json=case.body, timeout=60) as response:
        lines = response.iter_lines()  # if not referenced, the iterator would close and abort the request
        next(lines)
        assert kept(server)
    wait_media_released(server)
    with httpx.stream("POST", server.url + "/generate", json={**case.body, "rid": "one"}, timeout=60) as response:
        lines = response.iter_lines()
        next(lines)
        assert httpx.post(server.url + "/abort_request", json={"rid": "one"}).status_code == 200
        assert "abort" in "".join(lines)
    wait_media_released(server)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_nothing_leaks_when_the_frontend_is_killed(server: Server) -> None:
    case = about(png(112, 112, 1), tokens=2000)
    with httpx.stream("POST", server.url + "/generate", json=case.body, timeout=60) as response:
        lines = response.iter_lines()
        next(lines)
        assert kept(server)
        os.kill(server.frontend_pid(), signal.SIGKILL)
        with pytest.raises(httpx.HTTPError):
            list(lines)
    server.wait_ready()
    wait_media_released(server)
    assert about(png(112, 112, 1)).run(server.url).status == 200


class _Files(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="module")
def picture(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """One image, in every form in which a client can send it."""
    folder = tmp_path_factory.mktemp("pictures")
    data = png(140, 84, 9)
    (folder / "one.png").write_bytes(data)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(_Files, directory=str(folder))) as http:
        thread = threading.Thread(target=http.serve_forever)
        thread.start()
        yield {
            "data": url_of(data),
            "base64": base64.b64encode(data).decode(),
            "file": str(folder / "one.png"),
            "file url": f"file://{folder}/one.png",
            "http": f"http://127.0.0.1:{http.server_port}/one.png",
        }
        http.shutdown()
        thread.join()


def test_every_image_source_is_accepted(server: Server, picture: dict[str, str]) -> None:
    case = about(png(140, 84, 9), tokens=12)
    expected = case.run(server.url)
    for way, image in picture.items():
        answer = replace(case, body={**case.body, "image_data": image}).run(server.url)
        assert expected.difference(answer) is None, way
    for n in (1, 3):
        body = {**case.body, "sampling_params": {**case.body["sampling_params"], "n": n}}
        assert replace(case, body=body).run(server.url).token_ids == expected.token_ids * n
    other = about(png(56, 56, 8), tokens=12)
    both = {**case.body, "text": [case.body["text"]] * 2, "image_data": [[picture["data"]], other.body["image_data"]]}
    answers = replace(case, body=both).run(server.url)
    assert answers.token_ids == [*expected.token_ids, *other.run(server.url).token_ids]


def openai_part(url: str) -> dict[str, Any]:
    return {"type": "image_url", "image_url": {"url": url}}


def ask(server: Server, api: str, url: str) -> str:
    """The model's response about an image. The template renders the same prompt for all of these."""
    question = {"type": "text", "text": "What is it?"}
    body: dict[str, Any] = {"model": server.get("/v1/models").json()["data"][0]["id"], "temperature": 0}
    if api == "/v1/chat/completions":
        body |= {"max_tokens": 12, "messages": [{"role": "user", "content": [openai_part(url), question]}]}
    elif api == "/v1/messages":
        _, _, data = url.partition(";base64,")
        source = {"type": "base64", "media_type": "image/png", "data": data} if data else {"type": "url", "url": url}
        image = {"type": "image", "source": source}
        body |= {"max_tokens": 12, "messages": [{"role": "user", "content": [image, question]}]}
    else:
        content = [{"type": "input_image", "image_url": url}, {"type": "input_text", "text": "What is it?"}]
        body |= {"max_output_tokens": 12, "input": [{"role": "user", "content": content}]}
    answer = httpx.post(server.url + api, json=body, timeout=60)
    assert answer.status_code == 200, answer.text
    said = answer.json()
    if api == "/v1/chat/completions":
        return said["choices"][0]["message"]["content"]
    return (said["content"] if api == "/v1/messages" else said["output"][-1]["content"])[0]["text"]


def test_a_quoted_placeholder_gets_400_and_holds_up_nobody(server: Server) -> None:
    question = {"type": "text", "text": "What does <|image_pad|> mean?"}
    chat = {"model": "any", "max_tokens": 4}
    chat["messages"] = [{"role": "user", "content": [openai_part(url_of(png(56, 56, 1))), question]}]
    with httpx.Client(base_url=server.url, timeout=60) as client:
        for number in range(20):  # more than are preprocessed at once
            response = client.post("/v1/chat/completions", json={**chat, "stream": number % 2 == 1})
            assert response.status_code == 400 and "for a placeholder in the prompt" in response.text, response.text
    assert about(png(56, 56, 1), tokens=4).run(server.url).token_ids


def test_every_api_that_takes_images_serves_them(server: Server, picture: dict[str, str]) -> None:
    expected = about(png(140, 84, 9), tokens=12).run(server.url).texts[0]
    for api in ("/v1/chat/completions", "/v1/messages", "/v1/responses"):
        for way in ("data", "http"):
            said = ask(server, api, picture[way])
            # Upstream takes one token off `max_output_tokens`.
            assert said and expected.startswith(said), (api, way)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_remote_group_receives_images(models: Path, tmp_path: Path) -> None:
    """Features go by value, as that host has its own shared memory. They are larger than one network frame."""
    cluster = Cluster(tmp_path)
    server = Server(models / "vision-f32", tmp_path / "log", *FLAGS[2:], *cluster.listen, groups=1)
    other = cluster.join("other", private_shm=True)
    try:
        other.wait_ready(server)
        server.wait_ready(2)
        case = about(png(1680, 1680, 4), png(112, 56, 5), tokens=200)
        expected = case.run(server.url)
        assert expected.status == 200
        flush(server)
        streams = start_on(server, 1, [case])
        os.kill(other.pid(server, "rank"), signal.SIGKILL)
        [moved] = streams.answers()
        print(moved.redirects, moved.recomputed)
        assert moved.redirects == 1 and expected.difference(moved) is None
        wait_media_released(server)
    finally:
        other.stop()
        server.stop()


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "flags",
    [
        "--tp-size 2 --enable-broadcast-mm-inputs-process --mm-enable-dp-encoder",
        "--enable-multimodal --mm-preprocess-cache-size-mb 64 --mm-attention-backend sdpa --mm-processor-worker-num 2 "
        "--mm-io-worker-num 2 --image-processor-backend pil --allowed-media-domains 127.0.0.1 "
        "--media-url-max-file-size-mb 1 --trust-mm-content-hashes "
        """--mm-process-config {"image":{"max_pixels":9000}} --limit-mm-data-per-request {"image":2}""",
    ],
)
def test_failover_and_shutdown_leak_nothing_with_other_flags(models: Path, tmp_path: Path, flags: str) -> None:
    with Server(models / "vision-f32", tmp_path / "log", *flags.split()) as server:
        case = about(png(112, 84, 1), png(56, 140, 2), tokens=300)
        expected = case.run(server.url)
        assert expected.status == 200, expected
        moved = through_kill(server, case)
        assert moved.redirects == 1 and expected.difference(moved) is None
        wait_media_released(server)
        if "limit" in flags:
            assert (
                httpx.post(server.url + "/generate", json=about(*[png(56, 56)] * 3, stream=False).body).status_code
                == 400
            )
        launch = server.launch_id()
        with httpx.stream("POST", server.url + "/generate", json=case.body, timeout=60) as response:
            lines = response.iter_lines()
            next(lines)
            assert kept(server)
            server.stop(signal.SIGKILL if "limit" in flags else signal.SIGTERM)
        gone(lambda: [name for name in os.listdir("/dev/shm") if launch in name])


#: SGLang imports these modules to resample audio, which the test's audio does not need, and to decode videos.
STAND_INS = Path(__file__).with_name("programs") / "media_stand_ins"


def sound() -> bytes:
    file = io.BytesIO()
    with wave.open(file, "wb") as samples:
        samples.setparams((1, 2, 16000, 0, "NONE", ""))
        samples.writeframes(np.random.default_rng(1).integers(-9999, 9999, 48000, dtype=np.int16).tobytes())
    return file.getvalue()


def video() -> bytes:
    file = io.BytesIO()
    np.save(file, np.random.default_rng(1).integers(0, 255, (8, 56, 84, 3), dtype=np.uint8))
    return file.getvalue()


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("model", "place", "data"),
    [
        ("audio-f32", "<|audio_bos|><|AUDIO|><|audio_eos|>", {"audio_data": sound()}),
        ("vision-f32", "<|vision_start|><|video_pad|><|vision_end|>", {"video_data": video()}),
    ],
)
def test_audio_and_video_requests_resume_exactly_after_a_kill(
    models: Path, tmp_path: Path, model: str, place: str, data: dict[str, bytes]
) -> None:
    prompt = f"<|im_start|>user\n{place}What is it?<|im_end|>\n<|im_start|>assistant\n"
    fields = {name: base64.b64encode(content).decode() for name, content in data.items()}
    if "audio_data" in fields:
        fields["audio_data"] = "data:audio/wav;base64," + fields["audio_data"]
    case = native("media", prompt=prompt, sampling={"max_new_tokens": 300}, **fields)
    with Server(models / model, tmp_path / "log", env={"PYTHONPATH": f"{STAND_INS}:{PYTHONPATH}"}) as server:
        expected = case.run(server.url)
        assert expected.status == 200, expected
        moved = through_kill(server, case)
        assert moved.redirects == 1 and expected.difference(moved) is None
        wait_media_released(server)
