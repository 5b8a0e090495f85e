"""Invariants of the bookkeeping in `sglang_kevlar`, which must hold between any two calls."""

from __future__ import annotations

from collections import Counter
from functools import singledispatch
from typing import Any

from sglang_kevlar.core.journal import Journal
from sglang_kevlar.kv.replication.index import StoreIndex
from sglang_kevlar.streams.peers.directory import Directory
from sglang_kevlar.streams.peers.protocol import EndedMessage, OpenedMessage, UnrecordedMessage, name_of
from sglang_kevlar.streams.peers.record_store import Source
from sglang_kevlar.streams.peers.replication import Replication, _bytes


@singledispatch
def check_invariants(store: Any) -> None:
    """Check a shadow store under its lock, because other threads may be using the store."""
    with store._lock:
        check_invariants(store._index)


@check_invariants.register
def _(directory: Directory) -> None:
    assert len(directory._runs) == len(directory._by_identity)
    for identity, run in directory._by_identity.items():
        assert directory._runs[run.name] is run and run.identity == identity
    sources = [*directory._peers.values(), *directory._lost.values()]
    tags = [source.incarnation for source in sources]
    assert len(tags) == len(set(tags)) and directory.tag not in tags
    for source in sources:
        check_invariants(source)


@check_invariants.register
def _(journal: Journal) -> None:
    for wire_rid, entry in journal._by_wire.items():
        assert entry.attempt is not None and entry.attempt.wire_rid == wire_rid
        assert journal._entries.get(entry.rid) is entry
    assert sum(entry.attempt is not None for entry in journal._entries.values()) == len(journal._by_wire)


@check_invariants.register
def _(source: Source) -> None:
    assert source.bytes == sum(kept.bytes for kept in source.records.values())
    assert len(source.by_key) == len(source.records)
    assert list(source.whole) == [name for name, kept in source.records.items() if kept.lost is None]
    for name, kept in source.records.items():
        assert source.by_key[kept.opened.principal, kept.opened.key] == name == name_of(kept.opened)
        assert not (kept.lost and kept.yields)
        assert [each.number for each in kept.yields] == list(range(len(kept.yields)))


@check_invariants.register
def _(replication: Replication) -> None:
    recorded = replication._records
    sizes = {name: _bytes(records) for name, records in recorded.items()}
    alone = {
        name for name, records in recorded.items() if any(isinstance(record, UnrecordedMessage) for record in records)
    }
    assert replication.bytes == sum(sizes.values())
    assert replication._copied == {name: size for name, size in sizes.items() if name not in alone}
    for peer in replication._peers.values():
        assert peer.behind == sum(size for _, size in peer.unacknowledged)
        assert peer.has < replication._next
    assert replication.safe <= replication._next
    for records in recorded.values():
        assert isinstance(records[0], OpenedMessage)
        assert not any(isinstance(record, EndedMessage) for record in records[:-1])


@check_invariants.register
def _(index: StoreIndex) -> None:
    assert all(each.blocks for each in index._cleared)
    free = index._free + [block.slot for each in index._cleared for block in each.blocks.values()]
    assert len(free) + len(index._blocks) == index.allocated
    assert index._pinned == {key for key, block in index._blocks.items() if block.pins}
    slots = [block.slot for block in index._blocks.values()] + free + list(index._unallocated)
    assert sorted(slots) == list(range(index.capacity))
    children = Counter(block.parent for block in index._blocks.values())
    assert children.keys() - {None} <= index._blocks.keys()
    live = Counter(index._leaves.values())
    for key, block in index._blocks.items():
        assert block.children == children[key] and block.live == live[key]
        assert not block.idle or (block.used, key) in index._idle, (key, block)
