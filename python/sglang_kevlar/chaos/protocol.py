"""Fault injection commands for ranks started with ``--allow-chaos``: one JSON object each way, over ZMQ REQ/REP."""

from __future__ import annotations

from typing import Annotated, Literal, get_args

import msgspec
from msgspec import Meta

Harm = Literal["flip", "truncate", "drop", "double", "swap", "replay", "any"]
HARMS = tuple(harm for harm in get_args(Harm) if harm != "any")


class RaiseCommand(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="error"):
    """Raise an exception in the scheduler loop."""

    #: whether all ranks raise it in the same step; only the first rank can order that
    on_all_ranks: bool = False


class HangCommand(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="hang"):
    """Hang the scheduler loop; the rank's other threads keep running."""

    seconds: Annotated[float, Meta(gt=0, le=86_400)]


class CorruptFramesCommand(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="frames"):
    """Corrupt the next ``count`` KV frames that the rank sends. ``seed`` determines which bytes, and how."""

    count: Annotated[int, Meta(ge=1, le=1000)]
    harm: Harm
    seed: int


class CorruptKVCommand(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="corrupt"):
    """Overwrite the rank's whole KV cache, as a faulty kernel might. Noise is silent: it makes no logit NaN."""

    fill: Literal["nan", "noise"] = "nan"


class CorruptWeightsCommand(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="weights"):
    """Overwrite the output projection of an MLP in the middle of the model with zeros."""


class ReportCommand(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="order", tag="report"):
    """Report the counters without changing anything."""


Command = RaiseCommand | HangCommand | CorruptFramesCommand | CorruptKVCommand | CorruptWeightsCommand | ReportCommand


class CommandReply(msgspec.Struct, frozen=True):
    """The rank's reply. ``error`` says why the command was rejected, and is empty on success."""

    error: str = ""
    #: number of frames corrupted so far, by kind of corruption
    harmed: dict[str, int] = {}
    #: number of frames still to be corrupted
    to_harm: int = 0
