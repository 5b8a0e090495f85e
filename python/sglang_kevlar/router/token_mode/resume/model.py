"""The tokenizer and special tokens of the model that all external workers serve."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.router.shared.text import REPLACEMENT_CHARACTER
from sglang_kevlar.upstream.reasoning_markers import Markers


@dataclass(frozen=True)
class Model:
    tokenizer: Any
    #: The end-of-sequence tokens.
    ends: frozenset[int] = frozenset()
    #: The token sequence that ends reasoning; empty for a model without reasoning.
    think_end: tuple[int, ...] = ()
    think_markers: Markers = field(default_factory=Markers)
    #: Cache of the tokens known to end with a complete character.
    whole: set[int] = field(default_factory=set, compare=False)

    def decode(self, tokens: Sequence[int], special: bool = True) -> str:
        """``special``: include the text of special tokens."""
        options = {"skip_special_tokens": not special, "spaces_between_special_tokens": False}
        return self.tokenizer.decode(list(tokens), **options)

    def clamped(self, tokens: Sequence[int]) -> list[int]:
        """Replace tokens outside the vocabulary, such as image placeholders, with one that can be decoded."""
        size = len(self.tokenizer)
        return [token if 0 <= token < size else 0 for token in tokens]

    def may_end_mid_character(self, tokens: Sequence[int]) -> bool:
        """Whether any of ``tokens`` may end inside a character. Decodes each token separately, and fills the cache."""
        if self.whole.issuperset(tokens):
            return False
        whole = {token for token in tokens if not self.decode([token]).endswith(REPLACEMENT_CHARACTER)}
        self.whole.update(whole)
        return not whole.issuperset(tokens)
