"""Requests for the tests of several frontends."""

from __future__ import annotations

from typing import Any

import httpx

from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e.cases import PROMPT


def greedy(number: int, tokens: int) -> dict[str, Any]:
    return {
        "text": f"{PROMPT} {number}",
        "stream": True,
        "sampling_params": {"temperature": 0, "max_new_tokens": tokens, "ignore_eos": True},
    }


def outputs(client: httpx.Client, url: str, body: dict[str, Any], on_event: Any = None) -> dict[str, Any]:
    """Return the last output of a stream, and assert that each output continues the previous one."""
    last: dict[str, Any] = {"text": "", "output_ids": []}
    with client.stream("POST", f"{url}/generate", json=body) as response:
        for output in (reader := EventReader(response)):
            assert "error" not in output, output
            assert output["output_ids"][: len(last["output_ids"])] == last["output_ids"], "another token"
            assert output["text"].startswith(last["text"]), "another text"
            assert len(output["output_ids"]) > len(last["output_ids"]), "an output twice"
            last = output
            if on_event is not None:
                on_event(last)
    assert reader.done, "no end"
    return last
