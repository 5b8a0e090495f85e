"""Finds the content of a chat whose model ends its turn without closing its reasoning.

From SGLang 1.0.2 on, most reasoning parsers take such a response for an answer without reasoning, and send all its
text again as content. They do not if the request continues a message, as a resumed one does, so the router sends it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sglang_kevlar.router.relay.resume import worker_text
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, DeliveredChoice
from sglang_kevlar.router.relay.resume.chat_prompt import ChatPrefix, generate
from sglang_kevlar.router.relay.resume.chat_request import Request
from sglang_kevlar.router.relay.resume.stream import Worker, WorkerRefusedError

_EOS_BIAS, _WORD_BIAS = 100, 50


async def missing_content(
    worker: Worker, request: Request, choice: DeliveredChoice, prefix: ChatPrefix, finish: Mapping[str, Any]
) -> str:
    """The content that a failure-free response would send before ``finish``, which ends the request of ``prefix``."""
    is_only_reasoning = 0 < choice.reasoning_pieces == len(choice.pieces)
    # A model that has written a start marker has not skipped its reasoning.
    continues_bare_text = bool(prefix.tokens) and choice.reasoning.lstrip().startswith(prefix.text.lstrip())
    may_repeat = is_only_reasoning and continues_bare_text and not worker.facts.is_before_1_0_2
    last_token = finish.get("matched_stop")
    if not may_repeat or choice.is_finished or not isinstance(last_token, int):
        return ""
    return choice.reasoning if await _repeats_at(worker, request, last_token) else ""


async def _repeats_at(worker: Worker, request: Request, last_token: int) -> bool:
    """That depends on the parser, the template and the request, so the worker answers it with a one-token response."""
    (word,) = await worker_text.tokenize(worker, ["x"])
    body = {name: value for name, value in request.items() if name not in ("rid", "stop", "stop_regex")}
    body |= {"min_tokens": 1, "max_tokens": 2, "max_completion_tokens": None, "temperature": 0}
    body |= {"stream_reasoning": True, "logit_bias": {str(word[-1]): _WORD_BIAS, str(last_token): _EOS_BIAS}}
    try:
        return [piece.kind for piece in await generate(worker, body)] == [REASONING, CONTENT]
    except WorkerRefusedError as error:
        if error.is_busy:
            raise
        return False  # such as a worker whose speculative decoding takes no bias
