"""Decides which text a group holds back because it may be the beginning of a stop string.

A stop string is cut off the answer. So a client must not get any part of it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

#: Decoders put this for bytes that are no character.
_NO_CHARACTER = "\N{REPLACEMENT CHARACTER}"
#: A character has at most this many bytes after the first.
_LATER_BYTES = 3


def may_be_cut_off(_original: Callable[[Req], bool], req: Req) -> bool:
    """Whether the answer so far ends with the beginning of a stop string.

    This hook runs in place of ``Req.check_match_stop_str_prefix``. Upstream overlooks two cases, in which the
    detokenizer later cuts off text that the client has already:

    * If the answer contains the text of a ``stop_regex`` literally, the detokenizer cuts it off like a stop string.
    * The last tokens may begin in the middle of a character. Some decoders then turn all of its bytes, and those behind
      it, into replacement characters.
    """
    params = req.sampling_params
    stops = [stop for stop in (*params.stop_strs, *params.stop_regex_strs) if stop]
    if not stops:
        return False
    tokens = req.output_ids[-req._stop_match_tail_len(1) :]
    text = req.tokenizer.decode(tokens)
    for _ in range(_LATER_BYTES):
        if not text.startswith(_NO_CHARACTER) or _ends_in_beginning(text, stops):
            break
        tokens = tokens[1:]
        text = req.tokenizer.decode(tokens)
    return _ends_in_beginning(text, stops)


def _ends_in_beginning(text: str, stops: list[str]) -> bool:
    """Whether ``text`` contains a stop string, or ends with the beginning of one.

    If it contains one, the answer either ends with the next token, or goes on because the stop string did not count.
    """
    return any(
        stop in text or any(text.endswith(stop[:length]) for length in range(1, len(stop) + 1)) for stop in stops
    )
