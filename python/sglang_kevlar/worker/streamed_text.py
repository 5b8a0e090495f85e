"""Decodes the tokens of an answer step by step, into a text that does not depend on the steps.

Groups send every answer in steps, even if its client gets it as a whole. When an answer moves to another group, that
group sends the text again from the beginning, in other steps. So the text that was sent must always be the beginning of
the text that all tokens together decode to.

Upstream does not hold to that. When a step ends within a character, it sends a part of the text all the same, and that
part may later become shorter, change, or turn out to be the beginning of a stop string. Here, such text waits for the
step that completes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tokenizers.decoders import ByteLevel

from sglang_kevlar.upstream.adapter import detokenizer_api

#: Decoders put this for bytes that are no character, and for the bytes of an incomplete one.
_NO_CHARACTER = "\N{REPLACEMENT CHARACTER}"


class TextDetokenizer(detokenizer_api.Detokenizer):
    """Upstream's detokenizer, with a text that does not depend on the steps."""

    def init_tokenizer(self, server_args: Any) -> None:
        super().init_tokenizer(server_args)
        self.learn_tokenizer()

    def learn_tokenizer(self) -> None:
        #: After one of these tokens, the text before it may still change (`open_tokens`).
        self._open = open_tokens(self.tokenizer)
        self._texts = TextsOfTokens(self.tokenizer) if TextsOfTokens.add_up(self.tokenizer) else None

    def new_texts(self, states: Sequence[Any], reasons: Sequence[Any]) -> list[str]:
        texts, due = [""] * len(states), []
        known = {} if self._texts is None else self._texts.known
        for row, state in enumerate(states):
            if state is None:
                continue
            unsent = state.decode_ids[state.read_offset :]
            if reasons[row] is not None:
                due.append(row)
            elif len(unsent) == 1 and (text := known.get(unsent[0])) is not None:  # nearly all tokens
                state.decode_ids, state.read_offset, texts[row] = unsent, 1, text
            elif self._texts is not None and (text := self._texts.of(unsent)) is not None:
                _mark_sent(state)
                texts[row] = text
            elif unsent and unsent[-1] not in self._open:
                due.append(row)
        if not due:
            return texts
        skip = [states[row].header.skip_special_tokens for row in due]
        spaces = [states[row].header.spaces_between_special_tokens for row in due]
        sent = self._decode([states[row].decode_ids[: states[row].read_offset] for row in due], skip, spaces)
        with_new = self._decode(
            [self._trimmed(states[row].decode_ids, states[row], reasons[row]) for row in due], skip, spaces
        )
        for row, before, text in zip(due, sent, with_new, strict=True):
            new = text[len(before) :]
            if reasons[row] is not None:
                # The scheduler holds back what may become a stop string, so the whole stop string is in the new text.
                texts[row] = self._trimmed(new, states[row], reasons[row])
            elif new and not new.endswith(_NO_CHARACTER):
                _mark_sent(states[row])
                texts[row] = new
        return texts

    def _trimmed(self, output: Any, state: Any, reason: Any) -> Any:
        """Text or tokens, without the stop string or stop token that has ended the request."""
        return self.trim_matched_stop(output, reason, state.header.no_stop_trim)

    def _decode(self, rows: list[list[int]], skip: list[bool], spaces: list[bool]) -> list[str]:
        if not self.disable_tokenizer_batch_decode:
            texts: list[str] = self._grouped_batch_decode(rows, skip, spaces)
            return texts
        return [
            self.tokenizer.decode(row, skip_special_tokens=skipped, spaces_between_special_tokens=spaced)
            for row, skipped, spaced in zip(rows, skip, spaces, strict=True)
        ]


def _mark_sent(state: Any) -> None:
    """The tokens whose text was just sent stay as context, because some decoders treat the first token specially."""
    del state.decode_ids[: state.read_offset]
    state.read_offset = len(state.decode_ids)


class TextsOfTokens:
    """The text of each token by itself, for tokenizers with which the text of an answer is nothing but all of these.

    Decoding takes several times as long as looking here, and an answer has to be decoded twice for each token.
    """

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        #: The texts that somebody has asked for. An added token has none: it may be left out, or get spaces around it.
        self.known: dict[int, str | None] = dict.fromkeys(tokenizer.added_tokens_decoder)

    @staticmethod
    def add_up(tokenizer: Any) -> bool:
        """Whether its decoder puts bytes together, and nothing changes the text afterwards."""
        if not isinstance(getattr(getattr(tokenizer, "backend_tokenizer", None), "decoder", None), ByteLevel):
            return False
        tokens = tokenizer.encode(" a , b . c ! it 's do n't ?", add_special_tokens=False)
        together: str = tokenizer.decode(tokens)
        return together == "".join(tokenizer.decode([token]) for token in tokens)

    def of(self, tokens: Sequence[int]) -> str | None:
        """None if one of them is only a part of a character, or has no text of its own."""
        texts = [self.known[token] if token in self.known else self._learn(token) for token in tokens]
        return None if None in texts else "".join(texts)  # type: ignore[arg-type]

    def _learn(self, token: int) -> str | None:
        text = self._tokenizer.decode([token])
        self.known[token] = None if _NO_CHARACTER in text else text
        return self.known[token]


def open_tokens(tokenizer: Any) -> frozenset[int]:
    """The tokens after which the text before them may still change.

    Tokenizers like SentencePiece have a token for each byte. Their decoders look at all byte tokens in a row together.
    If the bytes end within a character, the decoder turns every one of them into a replacement character, even those of
    complete characters. Special tokens do not end such a row, because they may be left out of the text.
    """
    names = [f"<0x{byte:02X}>" for byte in range(256)]
    if not hasattr(tokenizer, "convert_tokens_to_ids") or not _has(tokenizer, names[0]):
        return frozenset()
    of_bytes = [tokenizer.convert_tokens_to_ids(name) for name in names if _has(tokenizer, name)]
    return frozenset([*of_bytes, *tokenizer.all_special_ids])


def _has(tokenizer: Any, name: str) -> bool:
    # For a name that it does not have, a tokenizer returns its unknown token, or None.
    token = tokenizer.convert_tokens_to_ids(name)
    return token is not None and tokenizer.convert_ids_to_tokens(token) == name
