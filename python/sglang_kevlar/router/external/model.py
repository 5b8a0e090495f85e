"""What the frontend knows of the model that all servers have."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.router.external.text import NO_CHARACTER


@dataclass(frozen=True)
class Model:
    tokenizer: Any
    #: the tokens that end an answer
    ends: frozenset[int] = frozenset()
    #: the tokens that end its thinking; empty if it does not think
    think_end: tuple[int, ...] = ()
    #: the tokens that end with a whole character, as far as somebody asked
    whole: set[int] = field(default_factory=set, compare=False)

    def decode(self, tokens: Sequence[int], special: bool = True) -> str:
        """``special``: with the text of special tokens."""
        options = {"skip_special_tokens": not special, "spaces_between_special_tokens": False}
        text: str = self.tokenizer.decode(list(tokens), **options)
        return text

    def clamped(self, tokens: Sequence[int]) -> list[int]:
        """Tokens that can be decoded. Those that stand for an image in a prompt cannot."""
        size = len(self.tokenizer)
        return [token if 0 <= token < size else 0 for token in tokens]

    def may_end_within(self, tokens: Sequence[int]) -> bool:
        """Whether a character may end behind one of ``tokens``. It decodes each one alone, and only once."""
        if self.whole.issuperset(tokens):
            return False
        whole = {token for token in tokens if not self.decode([token]).endswith(NO_CHARACTER)}
        self.whole.update(whole)
        return not whole.issuperset(tokens)
