"""Replacements for the object through which SGLang's scheduler receives requests."""

from __future__ import annotations

import dataclasses
from typing import Any, Protocol

from sglang.srt.managers.scheduler_components.request_receiver import SchedulerRequestReceiver
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.worker.dp_attention import DpAttentionRouter


class Intake(Protocol):
    """What a receiver needs of the scheduler."""

    #: whether an iteration without a message has nothing to rewrite
    is_quiet: bool

    def own_messages(self) -> list[Any]:
        """Messages that the first rank itself has for all ranks."""

    def rewrite_messages(self, messages: list[Any]) -> list[Any]: ...


# In these classes `super()` without arguments does not work, because the decorator makes a second class with slots.


@dataclasses.dataclass(kw_only=True, slots=True, frozen=True)
class RewritingReceiver(SchedulerRequestReceiver):  # type: ignore[misc]
    """Lets the first rank rewrite a step's messages before they are broadcast to all ranks."""

    intake: Intake

    def _pull_raw_reqs(self) -> list[Any] | None:
        messages: list[Any] | None = SchedulerRequestReceiver._pull_raw_reqs(self)
        # Only the first pipeline stage rewrites messages. The later stages get the result.
        if messages is None or (not messages and self.intake.is_quiet) or get_parallel().pp_rank > 0:
            return messages
        return self.intake.rewrite_messages(messages + self.intake.own_messages())


@dataclasses.dataclass(kw_only=True, slots=True, frozen=True)
class DpAttentionReceiver(SchedulerRequestReceiver):  # type: ignore[misc]
    """Lets the first rank of each DP rank rewrite its messages, in every step: it may be idle while others are not."""

    intake: Intake
    router: DpAttentionRouter

    def _pull_raw_reqs(self) -> list[Any] | None:
        messages: list[Any] | None = SchedulerRequestReceiver._pull_raw_reqs(self)
        return messages if messages is None or get_parallel().pp_rank > 0 else messages + self.intake.own_messages()

    def _broadcast_reqs_across_ranks(self, recv_reqs: list[Any] | None, local_reqs: list[Any] | None = None) -> Any:
        if get_parallel().pp_rank > 0:
            return SchedulerRequestReceiver._broadcast_reqs_across_ranks(self, recv_reqs, local_reqs)
        return self.router.broadcast(recv_reqs, local_reqs or [], self.intake.rewrite_messages)
