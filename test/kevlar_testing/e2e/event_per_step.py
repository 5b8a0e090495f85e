"""Makes a forked SGLang server stream each decode step on its own, as a server on idle cores does.

An HTTP server that falls behind its scheduler joins the queued tokens into one event. That moves a test's cuts, and
even changes the message: the tool call parser sends or drops text beside a call, and the last arguments before
``max_tokens``, depending on which tokens arrive together. An event's token ids may also run ahead of its text.
What the server computes and parses is unchanged.
"""

from __future__ import annotations

import asyncio
import functools
from typing import Any

#: set in the environment of an `SglangWorker`
VARIABLE = "KEVLAR_TEST_EVENT_PER_STEP"
#: From an output to its event, a stream needs a few iterations of the event loop, however slow the machine is.
LOOP_ITERATIONS = 100


def install(tokenizer_manager: Any) -> None:
    handle = tokenizer_manager._handle_batch_output

    @functools.wraps(handle)
    async def handle_and_let_streams_send(self: Any, batch: Any) -> None:
        await handle(self, batch)
        for _ in range(LOOP_ITERATIONS):
            await asyncio.sleep(0)

    tokenizer_manager._handle_batch_output = handle_and_let_streams_send
