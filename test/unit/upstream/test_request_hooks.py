"""A request has only the hooks that it needs."""

from __future__ import annotations

import weakref
from array import array
from types import SimpleNamespace
from typing import Any

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.schedule_batch import FINISH_ABORT, Req  # noqa: E402
from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from sglang_kevlar.upstream.request_hooks import add_stop_hooks  # noqa: E402
from sglang_kevlar.upstream.sampling_guard import IMPOSSIBLE, NON_FINITE, watch_for_markers  # noqa: E402

METHODS = ("_check_str_based_finish", "check_match_stop_str_prefix", "_check_vocab_boundary_finish")


def request(**params: Any) -> Req:
    req = Req.__new__(Req)
    req.sampling_params = SamplingParams(**params)
    req.sampling_params.normalize(SimpleNamespace(encode=lambda text, **_: [*text]))
    req.grammar = req.custom_logit_processor = req.input_embeds = req.lora_id = None
    return req


def hooked(req: Req) -> tuple[str, ...]:
    return tuple(name for name in METHODS if getattr(type(req), name) is not getattr(Req, name))


@pytest.mark.parametrize(
    ("params", "methods"), [({}, ()), ({"stop": "a"}, METHODS[1:2]), ({"stop_regex": "a"}, METHODS[:2])]
)
def test_stop_hooks_follow_the_sampling_parameters(params: dict[str, str], methods: tuple[str, ...]) -> None:
    req = request(**params)
    add_stop_hooks(req)
    first = type(req)
    add_stop_hooks(req)  # as after a retraction
    assert hooked(req) == methods and type(req) is first and isinstance(req, Req)
    reference = weakref.ref(req)
    del req
    assert reference() is None, "only the garbage collector would free the request"


@pytest.mark.parametrize("marker", [IMPOSSIBLE, NON_FINITE])
def test_requests_look_for_markers_only_after_a_result_has_one(marker: int) -> None:
    req = request()
    watch_for_markers([req], [0, 5])
    assert not hooked(req)
    watch_for_markers([req], [5, marker])
    req.output_ids = array("q", [3, marker])
    assert req._check_vocab_boundary_finish(req.output_ids[-1:]) and isinstance(req.finished_reason, FINISH_ABORT)
