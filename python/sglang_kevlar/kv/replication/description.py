"""What a model keeps for a context. Export, promotion and the self-checks know nothing else about a pool.

A context is made of parts. Some have a row for each token or page, and are replicated as blocks. The others, a sliding
window or a recurrent state, are valid at one position only, and are replicated as checkpoints.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from itertools import groupby
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch


class Slots(Enum):
    """Which of SGLang's allocators numbers the rows of a part."""

    #: one slot for each token of the context
    FULL = "full"
    #: one slot for each token of the sliding window
    WINDOW = "window"
    #: one slot for the whole context
    STATE = "state"


@dataclass(frozen=True)
class Part:
    #: for messages, such as "KV" or "index keys"
    name: str
    slots: Slots
    #: views of the pool's memory; row ``i`` of each belongs to the `row_slots` slots from ``i * row_slots`` on
    buffers: list[torch.Tensor]
    #: 1, or the page size
    row_slots: int = 1
    #: whether all tensor-parallel ranks have the same values
    is_shared: bool = False
    #: whether only the draft model reads it, so that wrong values cost accepted drafts and change no output
    is_draft: bool = False
    #: the type of all its values; None if a row mixes types, such as packed values and their scales
    dtype: torch.dtype | None = None


@dataclass(frozen=True)
class Description:
    parts: list[Part]
    #: the number of `Slots.FULL`
    capacity_tokens: int
    #: of the KV's values; the buffers of fp8 pools are of bytes
    dtype: torch.dtype
    #: Whether the tests resume a model with this kind of pool. If not, only the self-check can find a missing part.
    ran_end_to_end: bool = True

    def only(self, *slots: Slots) -> Description:
        return replace(self, parts=[part for part in self.parts if part.slots in slots])

    @property
    def buffers(self) -> list[torch.Tensor]:
        return [buffer for part in self.parts for buffer in part.buffers]

    @property
    def dtypes(self) -> dict[str, str]:
        """The types of all buffers in their order, by the name of their part, for `Layout.identity`."""
        found: dict[str, str] = {}
        for part in self.parts:
            name = f"the dtype of the {part.name}"
            runs = [(dtype, len(list(run))) for dtype, run in groupby(buffer.dtype for buffer in part.buffers)]
            found[name] = f"{found.get(name, '')}{part.dtype} in {runs};"
        return found

    @property
    def is_shared(self) -> bool:
        return all(part.is_shared for part in self.parts)
