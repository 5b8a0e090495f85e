"""Calls that no group could serve completely are refused before their first sub-request is sent."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kevlar_testing.fakes.actor_world import World, opened, play
from sglang_kevlar.server.request_validation import check_call

# isort: split
from sglang.srt.lora.lora_registry import LoRARef, LoRARegistry
from sglang.srt.managers.io_struct import EmbeddingReqInput, GenerateReqInput


@pytest.mark.parametrize(
    ("call", "passes"),
    [
        ({"text": "a"}, True),
        ({"text": ["a"]}, True),
        ({"input_ids": [5, 6]}, True),
        ({"input_ids": []}, True),
        ({"text": "a", "sampling_params": [{"n": 1}]}, True),
        ({"text": ["a", "b"]}, False),
        ({"input_ids": [[5], [6]]}, False),
        ({"text": "a", "sampling_params": {"n": 2}}, False),
        ({"text": "a", "sampling_params": [{"n": 2}]}, False),
    ],
)
def test_a_streaming_session_generates_one_response_at_a_time(call: dict[str, Any], passes: bool) -> None:
    async def script(world: World) -> None:
        await world.ready(0)
        opened(world, "streaming", streaming=True)
        opened(world, "ordinary")
        sessions = world.actor.sessions
        check_call(GenerateReqInput(**call, session_params={"id": "ordinary"}), sessions, None)
        streamed = GenerateReqInput(**call, session_params={"id": "streaming"})
        if passes:
            check_call(streamed, sessions, None)
        else:
            with pytest.raises(ValueError, match="one prompt at a time"):
                check_call(streamed, sessions, None)

    play(script)


def test_session_request_with_input_embeds_is_refused() -> None:
    async def script(world: World) -> None:
        call = GenerateReqInput(input_embeds=[[0.5]], session_params={"id": "s"})
        with pytest.raises(ValueError, match="cannot have input_embeds"):
            check_call(call, world.actor.sessions, None)
        await asyncio.sleep(0)

    play(script)


@pytest.mark.parametrize("kind", [GenerateReqInput, EmbeddingReqInput])
def test_unknown_lora_id_is_refused_unless_lora_path_is_given(kind: Any) -> None:
    async def script(world: World) -> None:
        sessions, adapters = world.actor.sessions, LoRARegistry([LoRARef("id", "name", "path", False)])
        fields: dict[str, Any]
        for fields in ({}, {"lora_id": "id"}, {"lora_id": ["id", None]}, {"lora_path": "name", "lora_id": "x"}):
            check_call(kind(text="a", **fields), sessions, adapters)
        check_call(kind(text="a", lora_id="x"), sessions, None)
        for wrong in ("x", ["id", "x"], "name"):
            with pytest.raises(ValueError, match="no LoRA adapter has the id"):
                check_call(kind(text="a", lora_id=wrong), sessions, adapters)
        await asyncio.sleep(0)

    play(script)
