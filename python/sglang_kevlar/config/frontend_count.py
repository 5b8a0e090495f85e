"""Decides how many frontends a launch has."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.config.addresses import MAX_FRONTENDS
from sglang_kevlar.config.plan import KevlarArgs


def choose(server_args: Any, kevlar: KevlarArgs) -> tuple[int, str]:
    """The number of frontends, and the reason if it is less than --tokenizer-worker-num (otherwise empty)."""
    requested = server_args.tokenizer_worker_num
    if requested < 2:
        return 1, ""
    if kevlar.has_external_workers:
        return 1, "external workers support only one frontend per launch"
    if kevlar.listen is not None:
        return 1, "remote worker groups (--listen) support only one frontend per launch"
    if server_args.enable_http2:
        return 1, "the --enable-http2 server cannot share its port"
    if server_args.batch_notify_size < 2:
        return 1, "with --batch-notify-size below 2 frontends cannot take over each other's streams"
    if requested > MAX_FRONTENDS:
        return MAX_FRONTENDS, "that is the maximum number of peer frontends"
    return requested, ""
