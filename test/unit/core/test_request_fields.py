"""Every request field of SGLang has a row in the table, and the server and both router modes follow that row."""

from __future__ import annotations

import dataclasses

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.entrypoints.openai.protocol import ChatCompletionRequest, CompletionRequest  # noqa: E402
from sglang.srt.managers.io_struct import GenerateReqInput  # noqa: E402

from sglang_kevlar.core.request_fields import FIELDS  # noqa: E402
from sglang_kevlar.router.relay.resume import chat_request, completions, generate_request  # noqa: E402
from sglang_kevlar.router.workers.server_info import facts_of  # noqa: E402
from sglang_kevlar.upstream import releases, state  # noqa: E402


@pytest.mark.parametrize("release", releases.SUPPORTED)
def test_each_field_of_a_tokenized_request_has_a_row(release):
    listed = state.table(release)["fields"]
    assert {name for name, (handling, _) in listed.items() if handling != "internal"} - FIELDS.keys() == set()
    not_resumed = {name for name, (handling, _) in listed.items() if handling == "not resumed"}
    assert not_resumed == {name for name, row in FIELDS.items() if row.server_error}


def test_each_field_of_the_http_apis_has_a_row():
    names = {field.name for field in dataclasses.fields(GenerateReqInput)}
    assert {*names, *ChatCompletionRequest.model_fields, *CompletionRequest.model_fields} - FIELDS.keys() == set()


def relay_traits(fields, **worker_flags):
    facts = facts_of({"model_path": "m", **worker_flags})
    requests = ({"sampling_params": fields}, fields)
    return {completions.traits(fields, facts), *(generate_request.traits(request, facts) for request in requests)}


@pytest.mark.parametrize(
    ("fields", "worker_flags", "inexact"),
    [
        ({"watermark": {"enabled": True}}, {}, "watermark"),
        ({"watermark": {"key": "k"}}, {}, "watermark"),
        ({}, {"watermark_default_enabled": True}, "watermark"),
        ({}, {"watermark_enforce_all": True}, "watermark"),
        ({"watermark": {"enabled": False}}, {"watermark_default_enabled": True}, ""),
        ({"watermark": {"enabled": True}, "temperature": 0}, {}, ""),
        ({"repetition_penalty": 1.0, "frequency_penalty": 1}, {}, ""),
        ({"presence_penalty": 0.5}, {}, "presence_penalty"),
        ({"ignore_stop_in_reasoning": True}, {}, "ignore_stop_in_reasoning"),
        ({"initial_reasoning_state": "self_opened"}, {}, "initial_reasoning_state"),
        ({"initial_reasoning_state": "closed", "stop_token_ids_only": True}, {}, ""),
        ({}, {"speculative_algorithm": "CLOVER"}, "--speculative-algorithm CLOVER"),
        ({"field_of_a_later_release": 1}, {}, "field_of_a_later_release"),
    ],
)
def test_the_routes_with_token_ids_agree_on_what_is_inexact(fields, worker_flags, inexact):
    assert {traits.inexact_parameter for traits in relay_traits(fields, **worker_flags)} == {inexact}


def test_a_session_is_lost_on_every_route():
    fields = {"session_params": {"id": "a"}}
    assert {traits.lost_parameter for traits in relay_traits(fields)} == {"session_params"}
    assert chat_request.lost_parameter(fields) == "session_params"


@pytest.mark.parametrize("field", ["return_sampling_logprobs", "return_activation_monitors"])
def test_data_about_the_delivered_tokens_is_lost_with_an_external_worker(field):
    assert {traits.lost_parameter for traits in relay_traits({field: True})} == {field}
