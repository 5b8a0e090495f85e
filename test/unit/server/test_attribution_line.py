"""The turns of a Claude Code session share a prefix for routing, although their first line differs."""

from __future__ import annotations

from typing import Any

import pytest

from kevlar_testing.fakes.tokenizer_manager import Client, run, until
from sglang_kevlar.router.relay.prompt_estimate import estimate

LINES = [f"x-anthropic-billing-header: cc_version=2.1.1; cc_entrypoint=cli; cch={cch};" for cch in ("1a2b3", "fffe")]
SYSTEM = "You are a coding agent, and you read before you write. " * 20


@pytest.mark.parametrize("api", ["blocks", "text", "chat"])
def test_a_relayed_request_is_routed_without_the_line(api: str) -> None:
    def blocks(line: str) -> list[int]:
        requests = {
            "blocks": {"system": [{"type": "text", "text": text} for text in (line, SYSTEM)]},
            "text": {"system": f"{line}\n{SYSTEM}"},
            "chat": {"messages": [{"role": "system", "content": f"{line}\n{SYSTEM}"}]},
        }
        return list(estimate(requests[api]).blocks)

    assert blocks(LINES[0]) == blocks(LINES[1]) != []
    assert blocks("Your name is A.")[0] != blocks("Your name is B.")[0]


def test_a_tokenized_request_is_routed_without_the_line_and_keeps_it(manager: Any) -> None:
    async def test() -> None:
        lines, held = [*LINES, "Your name is A."], manager.failover.dispatcher.in_flight
        clients = [Client(manager, text=f"system\n{line}\n{SYSTEM}", rid=line) for line in lines]
        await until(lambda: len(held) == len(lines))
        first, second, other = (held[line] for line in lines)
        assert first.blocks == second.blocks and first.blocks[0] != other.blocks[0]
        assert LINES[0] in manager.tokenizer.decode(list(first.message.input_ids))
        for client in clients:
            await client.leave()

    run(manager, test)
