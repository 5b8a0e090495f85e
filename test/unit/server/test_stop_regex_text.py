"""The frontend cuts a response at the match of its ``stop_regex``, which may begin in an earlier output."""

from __future__ import annotations

from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import str_batch
from kevlar_testing.fakes.tokenizer_manager import Client, run, until
from kevlar_testing.release_lines import needs_1_0_2

pytestmark = [pytest.mark.gate, needs_1_0_2("older releases leave the match in the text")]


@pytest.mark.parametrize(
    ("stream", "no_stop_trim", "expected"),
    [(False, False, "call "), (False, True, "call 1-2"), (True, False, "call 1-"), (True, True, "call 1-2")],
)
def test_response_ends_as_with_sglang(manager: Any, stream: bool, no_stop_trim: bool, expected: str) -> None:
    from sglang.srt.managers.req_types import FINISHED_MATCHED_REGEX

    pattern = r"\d-\d"

    async def test() -> None:
        params = {"max_new_tokens": 9, "stop_regex": pattern, "no_stop_trim": no_stop_trim}
        client = Client(manager, rid="r", input_ids=[1], sampling_params=params, stream=stream)
        await until(lambda: manager.failover.journal.get("r"))
        await manager.deliver(str_batch(("r", [5], "call 1-", None)))
        await manager.deliver(str_batch(("r", [6], "2nd", FINISHED_MATCHED_REGEX(pattern, "1-2", 2).to_json())))
        await client.task
        assert client.outputs[-1]["text"] == expected
        assert client.outputs[-1]["meta_info"]["finish_reason"] == {"type": "stop", "matched": pattern}

    run(manager, test)
