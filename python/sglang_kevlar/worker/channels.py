"""Replacements for the object through which SGLang's scheduler receives requests."""

from __future__ import annotations

import dataclasses
from typing import Any, Protocol

from sglang.srt.managers.scheduler_components.request_receiver import SchedulerRequestReceiver
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.worker.dp_attention import DpAttentionRouter


class Intake(Protocol):
    """What a receiver needs of the scheduler."""

    #: whether an iteration without a message has nothing to rewrite
    is_quiet: bool

    def own_messages(self) -> list[Any]:
        """Messages that the first rank itself has for all ranks."""

    def rewrite_messages(self, messages: list[Any]) -> list[Any]: ...


class _Receiver(SchedulerRequestReceiver):  # type: ignore[misc]
    intake: Intake

    def __init__(self, original: SchedulerRequestReceiver, **more: Any) -> None:
        """Takes the place of ``original``. ``more`` has the values of the subclass's own attributes."""
        fields = {field.name: getattr(original, field.name) for field in dataclasses.fields(original)}
        for name, value in (fields | scheduler_api.RECEIVER_OPTIONS | more).items():
            object.__setattr__(self, name, value)  # the base class is frozen in some releases


class RewritingReceiver(_Receiver):
    """Lets the first rank rewrite a step's messages before they are broadcast to all ranks."""

    def _pull_raw_reqs(self) -> Any:
        pulled = SchedulerRequestReceiver._pull_raw_reqs(self)
        messages = pulled[0] if scheduler_api.PULLS_HEADER else pulled
        # Only the first pipeline stage rewrites messages. The later stages get the result.
        if messages is None or (not messages and self.intake.is_quiet) or get_parallel().pp_rank > 0:
            return pulled
        messages[:] = self.intake.rewrite_messages(messages + self.intake.own_messages())
        return pulled


class DpAttentionReceiver(_Receiver):
    """Lets the first rank of each DP rank rewrite its messages, in every step: it may be idle while others are not."""

    router: DpAttentionRouter

    def _pull_raw_reqs(self) -> Any:
        pulled = SchedulerRequestReceiver._pull_raw_reqs(self)
        messages = pulled[0] if scheduler_api.PULLS_HEADER else pulled
        if messages is not None and get_parallel().pp_rank == 0:
            messages += self.intake.own_messages()
        return pulled

    def _broadcast_reqs_across_ranks(
        self, recv_reqs: list[Any] | None, local_reqs: list[Any] | None = None, **frame: Any
    ) -> Any:
        if get_parallel().pp_rank > 0:
            return SchedulerRequestReceiver._broadcast_reqs_across_ranks(self, recv_reqs, local_reqs, **frame)
        ours = self.router.broadcast(recv_reqs, local_reqs or [], self.intake.rewrite_messages)
        return scheduler_api.broadcast_in_dp_rank(self, ours, **frame)
