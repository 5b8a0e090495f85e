"""What a frontend tells the members of a trainer's process group (`weights.trainer_members`), as JSON."""

from __future__ import annotations

import msgspec


class JoinTrainer(msgspec.Struct, frozen=True, kw_only=True):
    """The command line of these processes."""

    #: of the process group
    name: str
    #: where the trainer listens
    host: str
    port: int
    backend: str
    #: how many members the process group has, the trainer's own among them
    world_size: int
    #: which of them is our first one, and how many we are
    first: int
    count: int
    #: the GPU of each of us; empty if none is needed
    devices: list[int]
    #: seconds for everything that waits for the trainer
    timeout: float


class Broadcast(msgspec.Struct, frozen=True, kw_only=True):
    """The tensors that the trainer sends next. They are in memory until the frontend closes its connection."""

    dtypes: list[str]
    shapes: list[list[int]]
    #: whether they come as one tensor, one behind the other
    flattened: bool

    @classmethod
    def of(cls, names: list[str], dtypes: list[str], shapes: list[list[int]], load_format: str | None) -> Broadcast:
        """``load_format``: as SGLang has it."""
        return cls(dtypes=dtypes[: len(names)], shapes=shapes, flattened=load_format == "flattened_bucket")


class Outcome(msgspec.Struct, frozen=True):
    """The answer to both."""

    #: why it was not done, or None if it was
    reason: str | None = None
