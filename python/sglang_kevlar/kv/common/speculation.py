"""The speculative algorithms whose KV may stay in a persistent pool, or travel by SGLang's KV transfer."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

#: The algorithms for which it is known what KV their passes write.
_KNOWN = ("EAGLE", "EAGLE3", "NEXTN", "STANDALONE", "NGRAM")


def is_known(args: ServerArgs) -> bool:
    algorithm = args.speculative_algorithm
    return algorithm is None or (algorithm.upper() in _KNOWN and not args.enable_multi_layer_eagle)
