"""The base class of the detokenizer, which keeps the tokens of each request and leaves decoding to its subclass."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sglang.srt.managers.detokenizer_manager import DetokenizerManager

from sglang_kevlar.upstream.adapter import is_1_0_1
from sglang_kevlar.upstream.adapter.outputs_api import tokens

#: Entries of a finish reason that are not for clients: the text that a ``stop_regex`` has matched, and the number of
#: characters after a match. SGLang 1.0.1 has neither.
_MATCHED_TEXT = "_trim_str"
_LENGTH_AFTER_MATCH = "_trim_suffix_len"
#: whether `trim_match` and `with_untrimmed_match` may be called
TRIMS_MATCHES = not is_1_0_1()


def with_untrimmed_match(reason: dict[str, Any], match: str) -> dict[str, Any]:
    """The finish reason of a response whose text ends with ``match``, which `trim_match` is to remove."""
    return {**reason, _MATCHED_TEXT: match, _LENGTH_AFTER_MATCH: 0}


def has_untrimmed_match(reason: dict[str, Any]) -> bool:
    """Whether the text of a request that has finished for this reason still needs `trim_match`."""
    return _MATCHED_TEXT in reason


def trim_match(text: str, reason: dict[str, Any], no_stop_trim: bool) -> str:
    """The whole text of a response, cut at the match of its ``stop_regex``. Also makes ``reason`` fit for clients."""
    trimmed: str = DetokenizerManager.trim_matched_stop(None, text, reason, no_stop_trim)
    del reason[_MATCHED_TEXT]
    reason.pop(_LENGTH_AFTER_MATCH, None)
    return trimmed


class Detokenizer(DetokenizerManager):  # type: ignore[misc]
    def new_texts(self, states: Sequence[Any], reasons: Sequence[Any]) -> list[str]:
        """The new text of each row of a batch. ``reasons`` has why each request has finished, or None.

        A state is None if SGLang has evicted it. Otherwise it has

        * ``decode_ids``: the token ids whose text is unsent, the new ones included, after a few ids of context,
        * ``read_offset``: how many of these ids are context,
        * ``header``: the request's ``skip_special_tokens``, ``spaces_between_special_tokens`` and ``no_stop_trim``.

        The method may change the first two. The text of a resumed request begins at its first output token.
        """
        raise NotImplementedError

    def trim_matched_stop(self, output: Any, finished_reason: Any, no_stop_trim: bool) -> Any:
        if finished_reason and has_untrimmed_match(finished_reason):
            return output  # the match may begin in text that was sent, which only the frontend has
        return super().trim_matched_stop(output, finished_reason, no_stop_trim)

    def _update_detokenize_states(self, recv_obj: Any) -> list[Any]:
        # SGLang puts the delivered tokens of a resumed request into the header as context. But the frontend compares
        # their text with what the client has, and the text of the last ones may not have been complete.
        for row, header in enumerate(recv_obj.detokenize_headers or ()):
            if header is None or (recv_obj.beam_search_output and recv_obj.beam_search_output[row] is not None):
                continue
            if (delivered := recv_obj.completion_tokens[row] - len(tokens(recv_obj, row))) > 0:
                rid = recv_obj.rids[row]
                state = self.detokenize_state_table.start(rid=rid, header=header, vocab_size=self.vocab_size)
                state.read_offset -= delivered
                state.num_received_ids = delivered
                recv_obj.detokenize_headers[row] = None
        return super()._update_detokenize_states(recv_obj)

    def _decode_batch_token_id_output(self, recv_obj: Any, states: list[Any]) -> list[str]:
        texts = self.new_texts(states, recv_obj.finished_reasons)
        for rid, reason in zip(recv_obj.rids, recv_obj.finished_reasons, strict=True):
            if reason is not None:
                self.detokenize_state_table.release(rid)
                if not has_untrimmed_match(reason):
                    reason.pop(_LENGTH_AFTER_MATCH, None)
        return texts
