"""Orders to a rank of a server with ``--allow-chaos``: each is one JSON object, and so is its answer (ZMQ REQ/REP)."""

from __future__ import annotations

from typing import Annotated, Literal, get_args

import msgspec
from msgspec import Meta

Harm = Literal["flip", "truncate", "drop", "double", "swap", "replay", "any"]
HARMS = tuple(harm for harm in get_args(Harm) if harm != "any")


class RaiseOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="error"):
    """The loop of the scheduler raises an exception."""


class SleepOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="hang"):
    """The loop of the scheduler sleeps; the other threads of the rank go on."""

    seconds: Annotated[float, Meta(gt=0, le=86_400)]


class HarmFramesOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="frames"):
    """The rank damages the next ``count`` frames of KV that it sends. ``seed`` decides which bytes, and how."""

    count: Annotated[int, Meta(ge=1, le=1000)]
    harm: Harm
    seed: int


class CorruptOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="corrupt"):
    """The rank writes NaN over all KV that it holds, as a faulty kernel might."""


class ReportOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="report"):
    """The rank only answers, and changes nothing."""


Order = RaiseOrder | SleepOrder | HarmFramesOrder | CorruptOrder | ReportOrder


class Obeyed(msgspec.Struct, frozen=True):
    """The answer of the rank. ``error`` says why it did not obey; it is empty when the rank did."""

    error: str = ""
    #: how many frames the rank has damaged so far, by kind of damage
    harmed: dict[str, int] = {}
    #: how many frames the rank still has to damage
    to_harm: int = 0
