"""How a replica's ranks divide the model."""

from __future__ import annotations

from typing import NamedTuple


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
