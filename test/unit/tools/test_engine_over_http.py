"""The HTTP requests that `EngineOverHttp` sends for calls to SGLang's engine interface."""

from __future__ import annotations

import json
from typing import Any

import httpx
import numpy
import pytest
from PIL import Image

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import GenerateReqInput, PauseGenerationReqInput  # noqa: E402
from sglang.srt.multimodal.media_io import load_image  # noqa: E402

from kevlar_testing.event_loops import run_virtual  # noqa: E402
from sglang_kevlar.rollouts.engine_over_http import EngineOverHttp  # noqa: E402


def asked(call: Any, status: int = 200) -> list[tuple[str, dict[str, Any]]]:
    """What ``call`` sends: the path and the body of each request."""
    sent = []

    def answer(request: httpx.Request) -> httpx.Response:
        sent.append((request.url.path, json.loads(request.content)))
        return httpx.Response(status, json={"meta_info": {"weight_version": "3"}})

    engine = EngineOverHttp("http://a", answers.append)
    engine._client = httpx.AsyncClient(base_url="http://a", transport=httpx.MockTransport(answer))
    answers.clear()
    run_virtual(call(engine))
    return sent


answers: list[dict[str, Any]] = []


def test_a_request_has_only_the_given_fields_and_no_rid() -> None:
    picture = Image.fromarray(numpy.arange(48, dtype=numpy.uint8).reshape(4, 4, 3))
    request = GenerateReqInput(
        rid="a", input_ids=numpy.array([1, 2]), return_logprob=True, logprob_start_len=0, image_data=[picture]
    )

    async def call(engine: EngineOverHttp) -> None:
        assert await anext(engine.generate_request(request, None)) == answers[0]

    ((path, body),) = asked(call)
    (image,) = body.pop("image_data")
    assert numpy.array_equal(numpy.asarray(load_image(image)[0]), numpy.asarray(picture))
    assert (path, body) == ("/generate", {"input_ids": [1, 2], "return_logprob": True, "logprob_start_len": 0})


def test_a_video_of_decoded_frames_is_refused_with_the_reason() -> None:
    request = GenerateReqInput(input_ids=[1], video_data=[numpy.zeros((2, 3, 4, 4))])
    with pytest.raises(ValueError, match="give each video's path or URL"):
        asked(lambda engine: anext(engine.generate_request(request)))


def test_a_control_call_goes_to_the_route_of_its_name() -> None:
    ((path, body),) = asked(lambda engine: engine.pause_generation(PauseGenerationReqInput(mode="abort")))
    assert path == "/pause_generation" and body["mode"] == "abort"
    assert asked(lambda engine: engine.flush_cache()) == [("/flush_cache", {})]


def test_an_error_response_is_raised_with_its_message() -> None:
    with pytest.raises(RuntimeError, match=r"continue_generation: 400: .*weight_version"):
        asked(lambda engine: engine.continue_generation(), status=400)
