"""The settings on which all worker groups of a cluster must agree.

`Configuration` is stored in the launch plan and sent to other hosts in the join handshake (`cluster.protocol`), so its
fields and their size limits are part of the wire format.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

MAX_TEXT = 4096
MAX_RANKS = 1024

Text = Annotated[str, Meta(max_length=MAX_TEXT)]
Short = Annotated[str, Meta(max_length=256)]


class Configuration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Two groups produce the same output for a request only if all of these fields are equal."""

    version: Short
    upstream: Short
    model: Text
    #: digest of the model's files, so that the path of the model does not matter
    model_digest: Short
    tp: Annotated[int, Meta(ge=1, le=MAX_RANKS)]
    pp: Annotated[int, Meta(ge=1, le=MAX_RANKS)]
    dtype: Short
    quantization: Short | None = None
    kv_cache_dtype: Short
    page_size: Annotated[int, Meta(ge=1)]
    context_length: Annotated[int, Meta(ge=1)]
    #: further flags that affect the output, by name
    other: Annotated[dict[Short, Text], Meta(max_length=1024)] = {}

    def differences(self, there: Configuration) -> list[str]:
        """Name each field that differs, with both values. ``self`` is "here", the other one "there"."""
        names = [name for name in self.__struct_fields__ if name != "other"]
        mine = {name: getattr(self, name) for name in names} | self.other
        theirs = {name: getattr(there, name) for name in names} | there.other
        return [
            f"{name}: {_shown(mine, name)} here, {_shown(theirs, name)} there"
            for name in dict.fromkeys([*mine, *theirs])
            if name not in mine or name not in theirs or mine[name] != theirs[name]
        ]


def _shown(values: dict[str, object], name: str) -> str:
    return repr(values[name]) if name in values else "not set"
