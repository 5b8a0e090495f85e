"""How a replica's ranks divide the model, and which requests fit a replica that has lost devices."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from sglang_kevlar.core.journal import Entry

#: A request without an output limit of its own goes only where it can generate this many tokens.
OPEN_ENDED_OUTPUT_TOKENS = 4096


class Layout(NamedTuple):
    tp_size: int
    pp_size: int

    @property
    def ranks(self) -> int:
        return self.tp_size * self.pp_size

    def splits_over(self, nodes: int) -> bool:
        """SGLang gives a node whole pipeline stages, or a stage whole nodes."""
        return self.pp_size % nodes == 0 or (nodes % self.pp_size == 0 and self.ranks % nodes == 0)

    def __str__(self) -> str:
        return f"TP{self.tp_size}" if self.pp_size == 1 else f"TP{self.tp_size}xPP{self.pp_size}".removeprefix("TP1x")


class ReducedLayout(NamedTuple):
    """A layout with fewer ranks than the flags ask for."""

    layout: Layout
    #: its ranks as a share of the configured ones; below 1
    share: float
    #: the longest context, which a smaller KV pool may limit
    max_context_tokens: int


def required_context(entry: Entry, full_context_tokens: int) -> int:
    """The context that a replica must support for a request. SGLang would silently cut a longer response short."""
    total = entry.prompt_tokens + entry.max_new_tokens
    # Some endpoints replace a missing limit by all that is left of the context.
    if not entry.max_new_tokens or total >= full_context_tokens:
        total = max(entry.prompt_tokens + OPEN_ENDED_OUTPUT_TOKENS, entry.context_tokens + 1)
    return min(total, full_context_tokens)
