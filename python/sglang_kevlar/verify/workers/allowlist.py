"""The only requests that reach a worker. The proxies enforce this, whatever the router and its flags do."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from sglang_kevlar.router.workers.probe import SERVER_INFO_PATHS
from sglang_kevlar.verify.workers.cases import APIS

_STATUS_PATHS = ("/model_info", "/get_model_info", "/openapi.json", "/v1/loads", "/ready", "/health_generate")
_TOKENIZER_PATHS = ("/v1/tokenize", "/v1/detokenize", "/v1/messages/count_tokens")
_PARSER_PATHS = ("/separate_reasoning", "/parse_function_call")


def allows(method: str, path: str, body: Mapping[str, Any], own_rids: Collection[str]) -> bool:
    """``own_rids``: the ids of the requests that this run has sent to the worker."""
    if method != "POST":
        return method == "GET" and path in (*SERVER_INFO_PATHS, *_STATUS_PATHS)
    if path == "/abort_request":
        # SGLang aborts every request whose id starts with ``rid``, so an empty one would abort them all.
        rid = body.get("rid")
        return body.keys() == {"rid"} and isinstance(rid, str) and bool(rid) and rid in own_rids
    return path in (*APIS, *_TOKENIZER_PATHS, *_PARSER_PATHS)
