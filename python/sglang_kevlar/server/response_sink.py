"""The interface through which `server.failover` and the output processor reach clients."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from sglang.srt.managers.io_struct import BatchEmbeddingOutput, BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.core.interfaces import Clients
from sglang_kevlar.observability.events import Redirect

if TYPE_CHECKING:
    from sglang_kevlar.server.fast_path import CountTokens

BatchOutput: TypeAlias = BatchStrOutput | BatchTokenIDOutput | BatchEmbeddingOutput


class ResponseSink(Clients, Protocol):
    """`KevlarTokenizerManager` implements it, and tests have fakes."""

    async def deliver(self, batch: BatchOutput) -> None:
        """Give clients a batch of outputs. The batch has the clients' request ids, not those of attempts."""

    def delivered_text(self, rid: str) -> str:
        """All text that a request's client has so far."""

    #: counts further tokens of a response in SGLang's metrics; None without metrics
    count_tokens: CountTokens = None

    def control_reply(self, group: int, epoch: int, reply: Any) -> None:
        """Take a group's reply to a control request."""

    def on_migration_complete(self, rid: str, redirect: Redirect) -> None:
        """Called when a migrated request has got its first token from its new group."""
