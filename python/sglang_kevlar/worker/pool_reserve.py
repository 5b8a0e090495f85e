"""Keeps a request with ``ignore_eos`` whose output fills the KV pool from waiting for ever, with all behind it.

SGLang lowers an output limit to what its empty pool holds. To start such a request, it asks for one more token.
"""

from __future__ import annotations

from sglang.srt.managers.schedule_batch import Req


def leave_reserve(req: Req, pool_tokens: int, page_size: int) -> None:
    params, prompt_pages = req.sampling_params, -(-len(req.origin_input_ids) // page_size)
    if params.max_new_tokens == pool_tokens - (prompt_pages + 1) * page_size - 1:
        params.max_new_tokens = max(0, params.max_new_tokens - page_size)
