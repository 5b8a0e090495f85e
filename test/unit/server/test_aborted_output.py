"""A request that is aborted in the frontend ends like one that SGLang ends from a scheduler's last output."""

from __future__ import annotations

from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import str_batch
from kevlar_testing.fakes.tokenizer_manager import Client, run, until

pytestmark = pytest.mark.gate

TOKENS = [5, 6, 7]


async def begin(manager: Any, rid: str, **fields: Any) -> Client:
    """A held request whose lost group has generated `TOKENS`."""
    client = Client(manager, rid=rid, input_ids=[1], sampling_params={"max_new_tokens": 9}, **fields)
    await until(lambda: manager.failover.journal.get(rid))
    manager.failover.journal.append_tokens(manager.failover.journal.get(rid), TOKENS, recorded=True)
    await manager.deliver(output(rid, TOKENS))
    await until(lambda: client.outputs or not fields["stream"])
    return client


def output(rid: str, tokens: list[int], reason: dict[str, Any] | None = None) -> Any:
    batch = str_batch((rid, tokens, "x" * len(tokens), reason), retractions=1)
    batch.completion_tokens = [len(TOKENS)]
    batch.reasoning_tokens = [2]
    batch.dp_ranks = [None]
    batch.input_token_logprobs_val = [[]]
    batch.input_token_logprobs_idx = [[]]
    batch.output_token_logprobs_val = [[-1.0] * len(tokens)]
    batch.output_token_logprobs_idx = [tokens]
    return batch


async def last_output(client: Client) -> dict[str, Any]:
    """Without what differs between any two requests."""
    await client.task
    last = client.outputs[-1]
    meta = {name: value for name, value in last["meta_info"].items() if name != "id"}
    times = {name: float for name, value in meta.items() if isinstance(value, float)}
    return {**last, "meta_info": meta | times}


@pytest.mark.parametrize("is_incremental", [False, True])
def test_held_request_with_tokens_ends_like_a_running_one(manager: Any, is_incremental: bool) -> None:
    from sglang.srt.managers.io_struct import AbortReq
    from sglang.srt.managers.req_types import FINISH_ABORT
    from sglang.srt.utils.weight_versions import compute_weight_version_spans

    manager.incremental_streaming_output = is_incremental

    async def test() -> None:
        for stream in (False, True):
            running = await begin(manager, f"running {stream}", stream=stream, return_logprob=True)
            last = output(f"running {stream}", [], FINISH_ABORT().to_json())
            last.weight_versions = [compute_weight_version_spans([], "default", len(TOKENS))]
            await manager.deliver(last)
            held = await begin(manager, f"held {stream}", stream=stream, return_logprob=True)
            manager.failover.abort(AbortReq(rid=f"held {stream}", abort_message="Aborted"))
            found, expected = await last_output(held), await last_output(running)
            assert found.pop("meta_info") == expected.pop("meta_info")
            assert found == expected

    run(manager, test)


def test_versions_cover_no_tokens_if_the_response_has_none(manager: Any) -> None:
    async def test() -> None:
        new = Client(manager, rid="new", input_ids=[1])
        # SGLang drops the tokens whose routed experts are gone.
        dropped = await begin(manager, "dropped", stream=False, return_routed_experts=True)
        manager.abort_request(abort_all=True)
        for client in (new, dropped):
            last = await last_output(client)
            assert last["output_ids"] == []
            assert last["meta_info"]["weight_versions"] == [{"version": "default", "start": 0, "end": 0}]

    run(manager, test)
