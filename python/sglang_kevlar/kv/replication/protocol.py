"""The KV replication protocol between ranks (msgpack over ZMQ).

The source is the rank that sends KV; it has a DEALER socket. The store belongs to the same rank of another group, the
target; it has a ROUTER socket. The KV itself travels through a window beside the socket, or in a second frame after its
`ParcelMessage` (see `kv.transport`).

A session begins with `HelloMessage`, and the store replies with `AcceptMessage` or `RefuseMessage`. Then the source
sends `ParcelMessage`, `EndedMessage`, `ForgetMessage` and `KeepAliveMessage`, with consecutive sequence numbers. The
store replies with `AckMessage`, or with `ResyncMessage` if a message was lost or damaged, or the store was cleared.
Every message names its session, so messages of an older session are dropped.

The store may name extra ports when it accepts. The source then connects to those too, and sends on its connections in
turn. The store restores the order of the messages, and acknowledges on the first connection.

If all tensor-parallel ranks have the same KV (MLA), only the first rank of each pipeline stage sends and stores it, and
the other ranks read that store.
"""

from __future__ import annotations

import msgspec

from sglang_kevlar.config.configuration import unequal

SHADOW_VERSION = 13
#: the capacity of a store that has not named any, in blocks
UNLIMITED = 1 << 60
#: how often a rank writes its `ShadowCounters` to a file, if they have changed
PUBLISH_INTERVAL_S = 0.5


class Layout(msgspec.Struct, frozen=True, kw_only=True):
    """What must be equal on both sides if one rank is to use the KV of another."""

    version: int
    upstream: str
    #: path or name of the model, and how its weights were loaded
    model: str
    #: position among the tensor-parallel and pipeline-parallel ranks, such as "tp0/2 pp0/1"
    shard: str
    kv_dtype: str
    page_size: int
    block_tokens: int
    #: bytes of one page in each buffer of the KV pool, in order
    rows: list[int]
    #: bytes of each segment of a checkpoint; empty for a model without sliding windows and recurrent states
    checkpoint: list[int] = []
    #: what else decides how the bytes are read, by name: types of buffers, kernel packages, environment variables
    identity: dict[str, str] = {}

    def differences(self, other: Layout) -> list[str]:
        """Names what keeps a rank with this layout from using the KV of a rank with the ``other`` one."""
        ours, theirs = msgspec.structs.asdict(self), msgspec.structs.asdict(other)
        # The values of `identity` are not shown, because a variable may be a secret.
        named = [f"{name} differs" for name in unequal(ours.pop("identity"), theirs.pop("identity"))]
        return [f"{name} is {theirs[name]}, here {ours[name]}" for name in unequal(ours, theirs)] + named

    @property
    def token_bytes(self) -> int:
        """For estimates. The bytes of a page need not be a multiple of its tokens."""
        return sum(self.rows) // self.page_size

    @property
    def block_bytes(self) -> int:
        return sum(self.rows) * self.block_tokens // self.page_size


class ShadowTarget(msgspec.Struct, frozen=True):
    """The group, in a given epoch, that another group's KV is replicated to, and the addresses of its ranks."""

    #: name of the group
    name: str
    epoch: int
    #: addresses of its shadow stores, in the order of the ranks; empty for a rank that has none
    endpoints: list[str]


class StoreAddress(msgspec.Struct, frozen=True):
    """The shadow store of one rank of a group."""

    #: name of the group
    name: str
    epoch: int
    endpoint: str


class HelloMessage(msgspec.Struct, frozen=True, kw_only=True, tag="hello"):
    session: str
    #: launch of the source; two launches may both have a group 0
    launch: str
    group: str
    epoch: int
    layout: Layout
    #: how the KV will travel (`kv.transport.Transport.name`)
    transport: str
    #: the source's description of the window (`kv.transport.Outgoing`)
    window: str
    window_bytes: int


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive blocks of one sequence."""

    blocks: int
    #: key of the block before these; None if they begin the sequence
    parent: bytes | None
    #: ``extra_key`` (LoRA adapter) and ``cache_salt`` of the sequence
    origin: tuple[str | None, str | None]
    #: the running request that the blocks belong to; None if the request has ended
    request: bytes | None = None


class ParcelMessage(msgspec.Struct, frozen=True, kw_only=True, tag="parcel"):
    """The blocks of ``runs``, one after the other. Their KV is contiguous in the window, starting at ``offset``.

    A decode batch has one new block for each of many requests, and a message costs far more than a block.
    """

    session: str
    sequence: int
    offset: int
    runs: list[Run]
    keys: list[bytes]
    #: of each block (`kv.transport.checksum`)
    checksums: list[int]
    #: Tokens of all blocks, as int64. The target needs them to insert the KV into its radix tree.
    tokens: bytes
    #: cryptographic digest of each block (`kv.transport.digest`); empty if the transport needs none
    digests: list[bytes] = []

    def parents(self) -> list[bytes | None]:
        """For each block, the key of the block before it in its sequence."""
        parents: list[bytes | None] = [None, *self.keys[:-1]]
        first = 0
        for run in self.runs:
            parents[first], first = run.parent, first + run.blocks
        return parents


class EndedMessage(msgspec.Struct, frozen=True, kw_only=True, tag="ended"):
    """Requests have finished, so their blocks lose their protection from eviction."""

    session: str
    sequence: int
    requests: list[bytes]
    #: whether the blocks are dropped at once, because they are a checkpoint that a newer one replaces
    discard: bool = False
    #: the last keys of further checkpoints to drop, which had no protection
    leaves: list[bytes] = []


class ForgetMessage(msgspec.Struct, frozen=True, kw_only=True, tag="forget"):
    """The source has flushed its cache, so the store drops everything that came from there."""

    session: str
    sequence: int


class KeepAliveMessage(msgspec.Struct, frozen=True, kw_only=True, tag="still"):
    """A heartbeat. The store acknowledges it, which tells an idle source that the link works."""

    session: str
    sequence: int


class AcceptMessage(msgspec.Struct, frozen=True, kw_only=True, tag="accept"):
    """The session is open.
    ``held``: keys of blocks that the store has already, from earlier sessions or other sources."""

    session: str
    held: list[bytes]
    #: the store's description of the window (`kv.transport.Incoming`)
    window: str
    #: this source's share of the store, in blocks
    capacity: int = UNLIMITED
    #: on the store's host, for the further connections of the session
    extra_ports: list[int] = []


class RefuseMessage(msgspec.Struct, frozen=True, kw_only=True, tag="refuse"):
    session: str
    reason: str


class AckMessage(msgspec.Struct, frozen=True, kw_only=True, tag="ack"):
    """Everything up to ``sequence`` has arrived.
    ``gone``: keys of blocks that the store does not hold, or no longer."""

    session: str
    #: number of this acknowledgement in the session; each key is reported as gone only once
    number: int
    sequence: int
    gone: list[bytes]
    #: as in `AcceptMessage`; it changes with the number of sources
    capacity: int = UNLIMITED


class ResyncMessage(msgspec.Struct, frozen=True, kw_only=True, tag="resync"):
    """A message was lost or damaged, or the store was cleared. The source must open a new session."""

    session: str
    reason: str


Numbered = ParcelMessage | EndedMessage | ForgetMessage | KeepAliveMessage
ToStore = HelloMessage | Numbered
FromStore = AcceptMessage | RefuseMessage | AckMessage | ResyncMessage


class ShadowCounters(msgspec.Struct, kw_only=True):
    """Counters of one rank, as source and as store."""

    #: Number of ranks whose rows these counters cover: ranks with the same rows share one shadow. 0 for a rank that
    #: replicates only its checkpoints.
    ranks: int = 1
    #: name and epoch of the group that this rank replicates to
    to: tuple[str, int] | None = None
    #: whether that group has accepted
    linked: bool = False
    #: tokens of running requests whose KV the other group has not acknowledged
    lag_tokens: int = 0
    #: age of the oldest copied KV that is not acknowledged
    lag_ms: float = 0.0
    token_bytes: int = 0
    sent_tokens: int = 0
    sent_bytes: int = 0
    #: tokens that the other group has acknowledged; it may have evicted them since
    shadowed_tokens: int = 0
    #: tokens that were not sent because the other group had them already
    saved_tokens: int = 0
    #: tokens that were evicted here before they could be sent
    dropped_tokens: int = 0
    resyncs: int = 0
    #: from here on: counters of this rank as a store
    store_tokens: int = 0
    store_capacity_tokens: int = 0
    #: what the previous rank has left in the store
    inherited_tokens: int = 0
    evicted_tokens: int = 0
    rejected_frames: int = 0
    #: how often a prefix was looked up that the radix tree did not have; the first rank counts for all
    lookups: int = 0
    hits: int = 0
    promoted_tokens: int = 0
    #: of these: tokens that were copied while their request still ran on its own group
    promoted_ahead_tokens: int = 0
    #: blocks of a shadow that were compared with what the model computes
    audited_blocks: int = 0
    #: those of them that differed
    wrong_blocks: int = 0
    #: CPU seconds of the scheduler's thread in shadow code
    scheduler_cpu_s: float = 0.0
    #: of the last decode batch that was exported: its tokens with KV, and those that the other group has
    running_tokens: int = 0
    covered_tokens: int = 0
    #: the size of one checkpoint, and the tokens between two of a request; 0 for a model that needs none
    checkpoint_bytes: int = 0
    checkpoint_interval_tokens: int = 0
    #: what the link carried while KV waited for it; 0 if no KV has waited
    link_bytes_per_s: int = 0
    #: whether the link is too slow for the running requests, so that some are deferred (`budget.LinkBudget`)
    link_limited: bool = False
    #: whether the pool may have KV that the target should get and that is not copied yet, apart from the newest blocks
    has_backlog: bool = False
