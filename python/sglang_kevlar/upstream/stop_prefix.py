"""Decides when a group holds back text because it may be the prefix of a stop string.

A stop string is trimmed from the response, so a client must not receive any part of it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

#: What decoders emit for bytes that are not a valid character.
_REPLACEMENT_CHARACTER = "\N{REPLACEMENT CHARACTER}"
#: A UTF-8 character has at most this many continuation bytes.
_MAX_CONTINUATION_BYTES = 3


def should_hold_back_text(_original: Callable[[Req], bool], req: Req) -> bool:
    """Whether the output so far ends with a prefix of a stop string.

    This hook replaces ``Req.check_match_stop_str_prefix``. SGLang misses two cases, in which the detokenizer later
    trims text that the client has already received:

    * If the output contains the text of a ``stop_regex`` literally, the detokenizer trims it like a stop string.
    * The last tokens may begin in the middle of a character. Some decoders then turn all of its bytes, and the bytes
      after it, into replacement characters.
    """
    params = req.sampling_params
    stops = [stop for stop in (*params.stop_strs, *params.stop_regex_strs) if stop]
    # The tail is empty while the request reasons, with `ignore_stop_in_reasoning`.
    tail_length = req._stop_match_tail_len(1) if stops else 0
    if tail_length <= 0:
        return False
    tokens = req.output_ids[-tail_length:]
    text = req.tokenizer.decode(tokens)
    for _ in range(_MAX_CONTINUATION_BYTES):
        if not text.startswith(_REPLACEMENT_CHARACTER) or _ends_with_stop_prefix(text, stops):
            break
        tokens = tokens[1:]
        text = req.tokenizer.decode(tokens)
    return _ends_with_stop_prefix(text, stops)


def _ends_with_stop_prefix(text: str, stops: list[str]) -> bool:
    """Whether ``text`` contains a stop string, or ends with a prefix of one.

    If it contains one, the output either ends with the next token, or continues because the match did not count.
    """
    return any(
        stop in text or any(text.endswith(stop[:length]) for length in range(1, len(stop) + 1)) for stop in stops
    )
