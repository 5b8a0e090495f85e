"""JSON messages between a frontend and the member processes of a trainer's process group (`trainer_members`)."""

from __future__ import annotations

import msgspec


class JoinTrainer(msgspec.Struct, frozen=True, kw_only=True):
    """The command-line argument of `weights.trainer_members`."""

    #: name of the process group
    name: str
    #: where the trainer listens
    host: str
    port: int
    backend: str
    #: size of the process group, including the trainer's own ranks
    world_size: int
    #: this server's first rank in the process group, and its number of ranks
    first: int
    count: int
    #: the GPU of each member; empty if the backend needs none
    devices: list[int]
    #: seconds that any wait for the trainer may take
    timeout: float


class Broadcast(msgspec.Struct, frozen=True, kw_only=True):
    """The tensors that the trainer sends next. They stay in memory until the frontend closes its connection."""

    dtypes: list[str]
    shapes: list[list[int]]
    #: whether they arrive concatenated into one tensor
    flattened: bool

    @classmethod
    def of(cls, names: list[str], dtypes: list[str], shapes: list[list[int]], load_format: str | None) -> Broadcast:
        """``load_format`` is the field of SGLang's update request."""
        return cls(dtypes=dtypes[: len(names)], shapes=shapes, flattened=load_format == "flattened_bucket")


class Outcome(msgspec.Struct, frozen=True):
    """The reply to `JoinTrainer` and to `Broadcast`."""

    #: the error, or None on success
    reason: str | None = None
