"""Refuses calls that a worker group cannot serve as a whole, before any part of them is sent.

Upstream sends the parts of a call one after the other. So a group could have begun with the first when it comes to the
one that it refuses, or that ends it.

It also uses some tokens as indices without a check. A number beyond the end of a table then raises an exception in the
forward pass, or fails an assertion on the device. Each of these ends the scheduler with all its requests. So does an
embedding of another size than the model's, and a text for a model that makes embeddings.
"""

from __future__ import annotations

import copy
import math
from typing import Any

import numpy as np
import torch
from sglang.srt.lora.lora_registry import LoRARegistry
from sglang.srt.managers.io_struct import TokenizedEmbeddingReqInput, TokenizedGenerateReqInput

from sglang_kevlar.server.client_sessions import ClientSessions
from sglang_kevlar.server.large_batches import asked_for
from sglang_kevlar.server.message_validation import InvalidRequestError
from sglang_kevlar.upstream.adapter import messages_api


def check_call(call: Any, sessions: ClientSessions, adapters: LoRARegistry | None) -> None:
    """Raise ValueError if no group could serve this call. To be called before upstream reads it.

    ``adapters``: None if this server has no LoRA.
    """
    params = messages_api.session_params(call)
    if isinstance(params, dict):
        if call.input_embeds is not None:
            raise ValueError("a request of a session cannot have input_embeds")
        if sessions.is_streaming(params.get("id")) and math.prod(asked_for(call)) > 1:
            raise ValueError("a streaming session takes one prompt at a time, and makes one answer to it")
    ids = call.lora_id
    if adapters is not None and ids and not call.lora_path:  # else upstream replaces these ids by those of the names
        known = {None, *(adapter.lora_id for adapter in adapters.get_all_adapters().values())}
        unknown = {str(each) for each in (ids if isinstance(ids, list) else [ids]) if each not in known}
        if unknown:
            raise ValueError(f"no LoRA adapter has the id {', '.join(unknown)}: name the adapter in lora_path")


def check_generates(message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput, is_generation: bool) -> None:
    """Raise Unsendable, with the request's name, when the model cannot make the tokens that are asked for.

    A model that only makes embeddings or scores answers a request for at most one token.
    """
    if is_generation or not isinstance(message, TokenizedGenerateReqInput):
        return
    wanted = message.sampling_params.max_new_tokens
    if wanted is None or wanted > 1:
        raise InvalidRequestError(f"request {message.rid}: this model makes embeddings or scores, and no text")


def check_embeddings(message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput, size: int) -> None:
    """Raise Unsendable, with the request's name, when embeddings in the prompt have not the ``size`` of the model's."""
    rows = message.input_embeds if isinstance(message, TokenizedGenerateReqInput) else None
    overrides = message.positional_embed_overrides
    if rows is not None:
        name, sizes = "input_embeds", {len(row) for row in rows}
    elif overrides is not None and isinstance(overrides.embeds, torch.Tensor):
        name, sizes = "positional_embed_overrides", {overrides.embeds.shape[-1]}
    else:
        return
    if sizes != {size}:
        found = ", ".join(map(str, sorted(sizes))) or "none"
        raise InvalidRequestError(
            f"request {message.rid}: each embedding in {name} must have {size} numbers, got {found}"
        )


def check_vocabulary(message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput, vocab_size: int) -> None:
    """Raise Unsendable, with the request's name, for a token that is not in the vocabulary.

    Stop tokens that are not in the vocabulary are removed from the request, because the model cannot make them. A
    negative number of likeliest tokens counts as 0, as upstream has it.
    """
    if isinstance(message, TokenizedGenerateReqInput):
        message.top_logprobs_num = max(message.top_logprobs_num, 0)
    if (problem := _problem(message, vocab_size)) is not None:
        raise InvalidRequestError(f"request {message.rid}: {problem}")
    sampling = message.sampling_params
    stops = sampling.stop_token_ids
    if stops and not all(0 <= token < vocab_size for token in stops):
        # If any request of a batch has min_new_tokens, upstream uses the stop tokens of all requests as indices.
        message.sampling_params = sampling = copy.copy(sampling)
        sampling.stop_token_ids = {token for token in stops if 0 <= token < vocab_size}


def _problem(message: Any, vocab_size: int) -> str | None:
    valid = f"the model's vocabulary has the tokens 0 to {vocab_size - 1}"
    if message.input_ids is not None:
        tokens = np.frombuffer(message.input_ids, dtype=np.int64)
        if not len(tokens) and messages_api.session_params(message) is None:  # a session may have the whole prompt
            return "the prompt has no tokens"
        for token in (int(tokens.min()), int(tokens.max())) if len(tokens) else ():
            if not 0 <= token < vocab_size:
                return f"the prompt has a token {token}, but {valid}"
    if not isinstance(message, TokenizedGenerateReqInput):
        return None
    if message.top_logprobs_num > vocab_size:
        return f"log-probs of {message.top_logprobs_num} tokens are asked for, but {valid}"
    sampling = message.sampling_params
    if sampling.min_new_tokens > 0:
        for token in sampling.stop_token_ids or ():
            if not 0 <= token < vocab_size:
                return f"stop_token_ids has a token {token}, which min_new_tokens is to hold back, but {valid}"
    return None
