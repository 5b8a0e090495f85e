"""Logs an example curl command and the dashboard's URL when the server is ready."""

from __future__ import annotations

import json
import logging
import shlex
from typing import Any

from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.observability import dashboard

logger = logging.getLogger(__name__)


def banner_text(url: str, page_url: str, path: str, body: dict[str, object], key_needed: bool) -> str:
    """The text of the log line. ``path`` and ``body`` are those of a request that this model supports."""
    command = ["curl", f"{url}{path}", "-H", "Content-Type: application/json"]
    if key_needed:
        command += ["-H", "Authorization: Bearer YOUR_API_KEY"]
    copied = shlex.join([*command, "-d", json.dumps(body, ensure_ascii=False)])
    return f"SGLang-Kevlar serves at {url}. Try it:\n\n  {copied}\n\nThe worker groups, live: {page_url}"


def log_startup_banner(server_args: Any, kevlar: KevlarArgs, manager: Any, templates: Any) -> None:
    """``server_args``, ``manager`` and ``templates`` are those of SGLang's server."""
    scheme = "https" if server_args.ssl_certfile else "http"
    url = local_url(scheme, server_args.host, server_args.port)
    operators = local_url(scheme, kevlar.admin_host, kevlar.admin_port) if kevlar.admin_port else url
    logger.info(banner_text(url, operators + dashboard.PATH, *_request(manager, templates), bool(server_args.api_key)))


def local_url(scheme: str, host: str, port: int) -> str:
    """The URL of a server on this host that listens at ``host``, which may stand for all addresses."""
    host = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    return f"{scheme}://{join_address(host, port)}"


def _request(manager: Any, templates: Any) -> tuple[str, dict[str, object]]:
    model = manager.served_model_name
    if not manager.is_generation:
        return "/v1/embeddings", {"model": model, "input": "Hello"}
    tokenizer = manager.tokenizer
    if tokenizer is None:
        return "/generate", {"input_ids": [1, 2, 3], "sampling_params": {"max_new_tokens": 32}}
    if getattr(tokenizer, "chat_template", None) or templates.chat_template_name:
        return "/v1/chat/completions", {"model": model, "messages": [{"role": "user", "content": "Hello"}]}
    return "/v1/completions", {"model": model, "prompt": "Once upon a time", "max_tokens": 32}
