"""Replacements for the objects through which SGLang's scheduler receives requests and sends outputs."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from sglang.srt.managers.scheduler_components.output_sender import SenderWrapper
from sglang.srt.managers.scheduler_components.request_receiver import SchedulerRequestReceiver
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.worker.dp_attention import DpAttentionRouter


@dataclasses.dataclass(kw_only=True, slots=True, frozen=True)
class RewritingReceiver(SchedulerRequestReceiver):  # type: ignore[misc]
    """Lets the first rank rewrite a step's messages before they are broadcast to all ranks."""

    rewrite: Callable[[list[Any]], list[Any]]
    #: messages that the first rank itself has for all ranks
    own_messages: Callable[[], list[Any]] = list
    #: None without DP attention
    dp_router: DpAttentionRouter | None = None

    def _pull_raw_reqs(self) -> list[Any] | None:
        # `super()` without arguments does not work here, because the decorator makes a second class with slots.
        messages: list[Any] | None = SchedulerRequestReceiver._pull_raw_reqs(self)
        # Only the first pipeline stage rewrites messages. The later stages get the result.
        if messages is None or get_parallel().pp_rank > 0:
            return messages
        messages += self.own_messages()
        return self.rewrite(messages) if self.dp_router is None else messages

    def _broadcast_reqs_across_ranks(self, recv_reqs: list[Any] | None, local_reqs: list[Any] | None = None) -> Any:
        if self.dp_router is None or get_parallel().pp_rank > 0:
            return SchedulerRequestReceiver._broadcast_reqs_across_ranks(self, recv_reqs, local_reqs)
        return self.dp_router.broadcast(recv_reqs, local_reqs or [], self.rewrite)


class ToDetokenizer(SenderWrapper):  # type: ignore[misc]
    """Drops empty per-request timings, which cost the receiving processes more time than the tokens do."""

    def send_output(self, output: Any, recv_obj: object = None) -> None:
        outputs_api.drop_empty_timings(output)
        super().send_output(output, recv_obj)
