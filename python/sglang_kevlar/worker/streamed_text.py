"""Incremental detokenization whose text does not depend on how the tokens are split into steps.

Worker groups stream every resumable response to the frontend, even if the client does not stream. After a failover, the
new group sends the text again from the beginning, in different steps. So the text sent so far must always be a prefix
of the text that all tokens decode to together.

SGLang does not guarantee that. When a step ends inside a character, SGLang still sends part of the text, and that part
may later shrink, change, or turn out to begin a stop string. Here such text is held back until a later step completes
it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tokenizers.decoders import ByteLevel

from sglang_kevlar.upstream.adapter import detokenizer_api

#: Decoders emit this for invalid bytes, and for the bytes of an incomplete character.
_REPLACEMENT = "\N{REPLACEMENT CHARACTER}"
#: A longer run of tokens without text, such as padding under ``ignore_eos``, is dropped. Each step would decode it.
_MAX_TOKENS_WITHOUT_TEXT = 16


class TextDetokenizer(detokenizer_api.Detokenizer):
    """SGLang's detokenizer, which sends only text that later tokens cannot change."""

    def init_tokenizer(self, server_args: Any) -> None:
        super().init_tokenizer(server_args)
        self.learn_tokenizer()

    def learn_tokenizer(self) -> None:
        #: After one of these tokens, the text before it may still change (`open_tokens`).
        self._open = open_tokens(self.tokenizer)
        self._texts = TokenTextCache(self.tokenizer) if TokenTextCache.supports(self.tokenizer) else None

    def new_texts(self, states: Sequence[Any], reasons: Sequence[Any]) -> list[str]:
        texts, to_decode = [""] * len(states), []
        known = {} if self._texts is None else self._texts.known
        for row, state in enumerate(states):
            if state is None:
                continue
            unsent = state.decode_ids[state.read_offset :]
            if reasons[row] is not None:
                to_decode.append(row)
            elif len(unsent) == 1 and (text := known.get(unsent[0])) is not None:  # the common case
                state.decode_ids, state.read_offset, texts[row] = unsent, 1, text
            elif self._texts is not None and (text := self._texts.of(unsent)) is not None:
                _mark_sent(state)
                texts[row] = text
            elif unsent and unsent[-1] not in self._open:
                to_decode.append(row)
        if not to_decode:
            return texts
        skip = [states[row].header.skip_special_tokens for row in to_decode]
        spaces = [states[row].header.spaces_between_special_tokens for row in to_decode]
        sent = self._decode([states[row].decode_ids[: states[row].read_offset] for row in to_decode], skip, spaces)
        with_new = self._decode(
            [self._trimmed(states[row].decode_ids, states[row], reasons[row]) for row in to_decode], skip, spaces
        )
        for row, before, text in zip(to_decode, sent, with_new, strict=True):
            new = text[len(before) :]
            if reasons[row] is not None:
                # The scheduler holds back what may become a stop string, so the whole stop string is in the new text.
                texts[row] = self._trimmed(new, states[row], reasons[row])
            elif new and not new.endswith(_REPLACEMENT):
                _mark_sent(states[row])
                texts[row] = new
            else:
                _drop_long_run(states[row], before, text)
        return texts

    def _trimmed(self, output: Any, state: Any, reason: Any) -> Any:
        """``output`` (text or tokens) without the stop string or stop token that has finished the request."""
        return self.trim_matched_stop(output, reason, state.header.no_stop_trim)

    def _decode(self, rows: list[list[int]], skip: list[bool], spaces: list[bool]) -> list[str]:
        if not self.disable_tokenizer_batch_decode:
            return self._grouped_batch_decode(rows, skip, spaces)
        return [
            self.tokenizer.decode(row, skip_special_tokens=skipped, spaces_between_special_tokens=spaced)
            for row, skipped, spaced in zip(rows, skip, spaces, strict=True)
        ]


def _mark_sent(state: Any) -> None:
    """The tokens whose text was just sent stay as context, because some decoders treat the first token specially."""
    del state.decode_ids[: state.read_offset]
    state.read_offset = len(state.decode_ids)


def _drop_long_run(state: Any, before: str, text: str) -> None:
    """Forget unsent tokens that add nothing to the text of their context.

    After a context without text, a token may only seem to add nothing, because decoders strip a leading space.
    """
    adds_nothing = bool(before) and text == before and not text.endswith(_REPLACEMENT)
    if adds_nothing and len(state.decode_ids) - state.read_offset > _MAX_TOKENS_WITHOUT_TEXT:
        del state.decode_ids[state.read_offset :]


class TokenTextCache:
    """A cache of each token's text, for tokenizers whose output is just the concatenation of these texts.

    Decoding takes several times as long as a lookup, and the general path decodes twice for each token.
    """

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        #: The tokens looked up so far. None: the token has no text of its own, because it is part of a character, or is
        #: an added token, which may be skipped or get spaces around it.
        self.known: dict[int, str | None] = dict.fromkeys(tokenizer.added_tokens_decoder)

    @staticmethod
    def supports(tokenizer: Any) -> bool:
        """Whether the tokenizer's decoder only concatenates bytes, with no cleanup of the text afterwards."""
        if not isinstance(getattr(getattr(tokenizer, "backend_tokenizer", None), "decoder", None), ByteLevel):
            return False
        tokens = tokenizer.encode(" a , b . c ! it 's do n't ?", add_special_tokens=False)
        together: str = tokenizer.decode(tokens)
        return together == "".join(tokenizer.decode([token]) for token in tokens)

    def of(self, tokens: Sequence[int]) -> str | None:
        """The concatenated text, or None if one of the tokens has no text of its own."""
        texts = [self.known[token] if token in self.known else self._learn(token) for token in tokens]
        return None if None in texts else "".join(texts)  # type: ignore[arg-type]

    def _learn(self, token: int) -> str | None:
        text = self._tokenizer.decode([token])
        self.known[token] = None if _REPLACEMENT in text else text
        return self.known[token]


def open_tokens(tokenizer: Any) -> frozenset[int]:
    """The tokens after which the preceding text may still change.

    Tokenizers like SentencePiece have a token for each byte, and decode a run of byte tokens together. If the run ends
    inside a character, the decoder turns every byte into a replacement character, even those of complete characters.
    Special tokens do not end a run, because they may be skipped.
    """
    names = [f"<0x{byte:02X}>" for byte in range(256)]
    if not hasattr(tokenizer, "convert_tokens_to_ids") or not _has(tokenizer, names[0]):
        return frozenset()
    byte_tokens = [tokenizer.convert_tokens_to_ids(name) for name in names if _has(tokenizer, name)]
    return frozenset([*byte_tokens, *tokenizer.all_special_ids])


def _has(tokenizer: Any, name: str) -> bool:
    # For an unknown name, a tokenizer returns its unknown token, or None.
    token = tokenizer.convert_tokens_to_ids(name)
    return token is not None and tokenizer.convert_ids_to_tokens(token) == name
