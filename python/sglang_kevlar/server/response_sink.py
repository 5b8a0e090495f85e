"""The interface through which `core.failover` and its helpers reach the clients."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from sglang.srt.managers.io_struct import BatchEmbeddingOutput, BatchStrOutput, BatchTokenIDOutput

from sglang_kevlar.core.interfaces import Clients
from sglang_kevlar.observability.events import Redirect

if TYPE_CHECKING:
    from sglang_kevlar.server.fast_path import CountTokens

BatchOutput: TypeAlias = BatchStrOutput | BatchTokenIDOutput | BatchEmbeddingOutput


class ResponseSink(Clients, Protocol):
    """What `core.failover` tells the clients' side.

    `KevlarTokenizerManager` implements it, and tests have fakes.
    """

    async def deliver(self, batch: BatchOutput) -> None:
        """Give clients a batch of outputs. The batch has the clients' request ids, not those of attempts."""

    def delivered_text(self, rid: str) -> str:
        """All text that a request's client has so far."""

    #: counts further tokens of an answer in SGLang's metrics; None without metrics
    count_tokens: CountTokens = None

    def control_reply(self, group: int, epoch: int, reply: Any) -> None:
        """Take a group's answer to a control request."""

    def redirect_through(self, rid: str, redirect: Redirect) -> None:
        """To be called when a request that was moved has got its first token from its new group."""
