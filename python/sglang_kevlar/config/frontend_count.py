"""Decides how many frontends a launch has."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.config.addresses import MAX_FRONTENDS
from sglang_kevlar.config.plan import KevlarArgs


def choose(server_args: Any, kevlar: KevlarArgs) -> tuple[int, str]:
    """How many frontends answer clients, and why these are fewer than --tokenizer-worker-num says, if they are."""
    asked = server_args.tokenizer_worker_num
    if asked < 2:
        return 1, ""
    if kevlar.worker_urls or kevlar.only_routes:
        return 1, "plain servers are reached by one frontend of a launch"
    if kevlar.listen is not None:
        return 1, "groups that join (--listen) are reached by one frontend of a launch"
    if server_args.enable_http2:
        return 1, "the server for --enable-http2 does not share its port"
    if server_args.batch_notify_size < 2:
        return 1, "with --batch-notify-size below 2 no frontend could go on with another one's streams"
    if asked > MAX_FRONTENDS:
        return MAX_FRONTENDS, "more cannot know each other"
    return asked, ""
