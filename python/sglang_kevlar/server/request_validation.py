"""Rejects calls that a worker group cannot serve in full, before any sub-request is sent.

SGLang sends the sub-requests of a call one by one, so a group could have started the first when it reaches one that it
rejects or crashes on.

SGLang also uses some token ids as indices without a check. An id out of range then raises in the forward pass, or fails
a device-side assertion, which crashes the scheduler with all its requests. So does an embedding of the wrong size, and
a generation request to an embedding model.
"""

from __future__ import annotations

import copy
import math
from typing import Any

import numpy as np
import torch
from sglang.srt.lora.lora_registry import LoRARegistry
from sglang.srt.managers.io_struct import TokenizedEmbeddingReqInput, TokenizedGenerateReqInput

from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.server.client_sessions import ClientSessions
from sglang_kevlar.server.large_batches import batch_shape
from sglang_kevlar.upstream.adapter import messages_api


def check_call(call: Any, sessions: ClientSessions, adapters: LoRARegistry | None) -> None:
    """Raise ValueError if no group could serve this call. To be called before SGLang reads it.

    ``adapters``: None if this server has no LoRA.
    """
    params = messages_api.session_params(call)
    if isinstance(params, dict):
        if call.input_embeds is not None:
            raise ValueError("a request of a session cannot have input_embeds")
        if sessions.is_streaming(params.get("id")) and math.prod(batch_shape(call)) > 1:
            raise ValueError("a streaming session takes one prompt at a time, and generates one response to it")
    ids = call.lora_id
    if adapters is not None and ids and not call.lora_path:  # else SGLang replaces these ids by those of the names
        known = {None, *(adapter.lora_id for adapter in adapters.get_all_adapters().values())}
        unknown = {str(each) for each in (ids if isinstance(ids, list) else [ids]) if each not in known}
        if unknown:
            raise ValueError(f"no LoRA adapter has the id {', '.join(unknown)}: name the adapter in lora_path")


def check_generates(message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput, is_generation: bool) -> None:
    """Raise InvalidRequestError, naming the request, if the model cannot generate the requested tokens.

    An embedding or scoring model accepts a request for at most one token.
    """
    if is_generation or not isinstance(message, TokenizedGenerateReqInput):
        return
    wanted = message.sampling_params.max_new_tokens
    if wanted is None or wanted > 1:
        raise InvalidRequestError(f"request {message.rid}: this model makes embeddings or scores, and no text")


def check_embeddings(message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput, size: int) -> None:
    """Raise InvalidRequestError, naming the request, if the prompt's embeddings differ from the model's ``size``."""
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
    """Raise InvalidRequestError, naming the request, for a token that is not in the vocabulary.

    Stop tokens outside the vocabulary are removed from the request, because the model cannot generate them. A negative
    ``top_logprobs_num`` counts as 0, as in SGLang.
    """
    if isinstance(message, TokenizedGenerateReqInput):
        message.top_logprobs_num = max(message.top_logprobs_num, 0)
    if (problem := _problem(message, vocab_size)) is not None:
        raise InvalidRequestError(f"request {message.rid}: {problem}")
    sampling = message.sampling_params
    stops = sampling.stop_token_ids
    if stops and not all(0 <= token < vocab_size for token in stops):
        # If any request of a batch has min_new_tokens, SGLang uses the stop tokens of all requests as indices.
        message.sampling_params = sampling = copy.copy(sampling)
        sampling.stop_token_ids = {token for token in stops if 0 <= token < vocab_size}


def _problem(message: Any, vocab_size: int) -> str | None:
    valid = f"the model's vocabulary has the tokens 0 to {vocab_size - 1}"
    if message.input_ids is not None:
        tokens = np.frombuffer(message.input_ids, dtype=np.int64)
        if not len(tokens) and messages_api.session_params(message) is None:  # a session may have the whole prompt
            return "the prompt has no tokens"
        if len(tokens):
            token = int(tokens[tokens.view(np.uint64).argmax()])  # as unsigned numbers, negative tokens are the largest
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
