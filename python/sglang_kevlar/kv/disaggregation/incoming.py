"""The receiving end of a KV transfer: another group writes into this pool, and the KV then enters the radix tree."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import torch
from sglang.srt.disaggregation.base.conn import KVPoll
from sglang.srt.mem_cache.base_prefix_cache import InsertParams
from sglang.srt.mem_cache.common import evict_from_tree_cache
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.core import clock
from sglang_kevlar.kv.disaggregation.rank import CHEAP_TOKENS, TRANSFER_TIMEOUT_S, TransferRank
from sglang_kevlar.kv.messages import CopiedKvOutput, TransferKvReq

logger = logging.getLogger(__name__)

#: The states of a transfer, on which the ranks agree. `_RUNNING` + n means that the KV of n tokens has arrived.
_FAILED, _RUNNING = 0, 1
#: Incoming KV may take 1/`_POOL_SHARE` of the pool, unless it is a single request. SGLang's transfer may hang for
#: minutes, and the group's own requests need the rest.
_POOL_SHARE = 2


@dataclass
class _Transfer:
    rid: str
    room: int
    #: covers all tokens whose KV the request can use
    key: RadixKey
    #: how many of those tokens the radix tree has already
    have: int
    slots: torch.Tensor
    node: Any
    lock: Any
    note: int
    #: SGLang's KV receiver
    receiver: Future[Any]
    #: whether all forward passes that may write to `slots` for their previous owners have completed
    unused: Callable[[], bool]
    deadline: float
    #: whether the sender has been told `slots`
    announced: bool = False
    #: Set once the transfer has failed: the monotonic time after which the sender no longer writes to `slots`, even if
    #: it has not acknowledged the abort.
    free_at: float | None = None


class Incoming:
    """One per rank. All ranks do the same in the same step, so that their radix trees stay identical."""

    #: a decode group serves no KV
    address = ""

    def __init__(self, rank: TransferRank, receiver: Callable[..., Any], release_after: float) -> None:
        """``receiver``: SGLang's receiver class. ``release_after``: seconds until a failed sender stops writing."""
        self._rank = rank
        self._receiver = receiver
        self._release_after = release_after
        self._transfers: list[_Transfer] = []
        self._replies: list[CopiedKvOutput] = []
        # The first connection to another group may take seconds.
        self._connector = ThreadPoolExecutor(1, "kv-transfer")

    def __len__(self) -> int:
        return len(self._transfers) + len(self._replies)

    def add(self, order: TransferKvReq) -> None:
        assert order.rid is not None
        rank, tree = self._rank, self._rank.tree
        # The last token is computed in any case, for its logits.
        key = rank.key_of(order, (len(order.tokens) - 1 - rank.ahead) // rank.page * rank.page)
        node, slots = rank.find(key)
        have, wanted = len(slots), len(key) - len(slots)
        lock = tree.inc_lock_ref(node)
        fits = not self._transfers or len(key) + self._taken() <= rank.allocator.size // _POOL_SHARE
        room, note = None, rank.notes.take() if wanted > CHEAP_TOKENS and fits else None
        if note is not None:
            evict_from_tree_cache(tree, wanted)
            room = rank.allocator.alloc(wanted)
        if note is None or room is None:  # too few tokens, or no capacity
            if note is not None:
                rank.notes.give_back(note)
            tree.dec_lock_ref(node, lock.to_dec_params())
            failed = any(transfer.free_at is not None for transfer in self._transfers)
            self._replies.append(
                CopiedKvOutput(rid=order.rid, missing=wanted, was_full=wanted > CHEAP_TOKENS and not failed)
            )
            self._connector.submit(self._decline, order.source, order.room)
            return
        receiver = self._connector.submit(self._connect, order.source, order.room)
        deadline = clock.monotonic() + TRANSFER_TIMEOUT_S
        self._transfers.append(
            _Transfer(order.rid, order.room, key, have, room, node, lock, note, receiver, rank.passes_end(), deadline)
        )

    def poll(self) -> list[CopiedKvOutput]:
        """Call this in each scheduler step while transfers are pending. Returns the replies for the frontend."""
        now = clock.monotonic()
        states = self._rank.agree([self._state(transfer, now) for transfer in self._transfers])
        self._transfers = [
            transfer
            for transfer, state in zip(self._transfers, states, strict=True)
            if not self._act(transfer, state, now)
        ]
        replies, self._replies = self._replies, []
        return replies

    def _taken(self) -> int:
        """How many tokens of the pool the pending transfers hold or lock."""
        locked = {transfer.node: transfer.have for transfer in self._transfers}
        return sum(locked.values()) + sum(len(transfer.slots) for transfer in self._transfers)

    def _connect(self, source: str, room: int) -> Any:
        if not self._rank.manager.try_ensure_parallel_info(source):
            raise ConnectionError(f"the group at {source} does not respond")
        receiver = self._receiver(mgr=self._rank.manager, bootstrap_addr=source, bootstrap_room=room)
        receiver.init(0)
        return receiver

    def _decline(self, source: str, room: int) -> None:
        """Tell the sender that it can release the KV."""
        receiver = self._connect(source, room)
        receiver.abort()
        receiver.clear()
        self._rank.manager.failure_records.pop(room, None)

    def _state(self, transfer: _Transfer, now: float) -> int:
        if transfer.free_at is not None:
            return int(self._sender_has_stopped(transfer, now))
        if not transfer.receiver.done():
            return _RUNNING
        if transfer.receiver.exception() is not None or now > transfer.deadline:
            return _FAILED
        receiver = transfer.receiver.result()
        state = receiver.poll()
        if state == KVPoll.Success:
            tokens = self._rank.notes.read(transfer.note, transfer.room)
            return _RUNNING + tokens if tokens else _FAILED
        if state == KVPoll.Failed:
            return _FAILED
        if not transfer.announced and transfer.unused():
            transfer.announced = True
            pages = self._rank.pages(transfer.slots)
            receiver.send_metadata(pages, transfer.note, None, decode_prefix_len=transfer.have)
        return _RUNNING

    def _act(self, transfer: _Transfer, state: int, now: float) -> bool:
        """Act on the state that the ranks have agreed on. Returns whether the transfer is over."""
        if transfer.free_at is not None:
            if not state:
                return False
            self._rank.allocator.free(transfer.slots)
            self._rank.manager.clear_deferred_abort_state(transfer.room)
        elif state == _RUNNING:
            return False
        elif state == _FAILED:
            self._fail(transfer, now)
            return False
        else:
            self._insert(transfer, state - _RUNNING)
        if transfer.receiver.exception() is None:
            transfer.receiver.result().clear()
        self._rank.manager.failure_records.pop(transfer.room, None)
        self._rank.tree.dec_lock_ref(transfer.node, transfer.lock.to_dec_params())
        self._rank.notes.give_back(transfer.note)
        return True

    def _insert(self, transfer: _Transfer, arrived: int) -> None:
        key = transfer.key[: transfer.have + arrived]
        # Another request may have computed part of this prefix meanwhile.
        _, matched = self._rank.find(key)
        known = len(matched) - transfer.have
        value = torch.cat([matched.to(transfer.slots.dtype), transfer.slots[known:arrived]])
        for unneeded in (transfer.slots[:known], transfer.slots[arrived:]):
            if len(unneeded):
                self._rank.allocator.free(unneeded)
        if known < arrived:
            self._rank.tree.insert(InsertParams(key=key, value=value, prev_prefix_len=len(matched)))
        self._replies.append(CopiedKvOutput(rid=transfer.rid, missing=len(transfer.key) - len(key)))

    def _fail(self, transfer: _Transfer, now: float) -> None:
        """Abort the transfer. Its slots stay allocated until the sender can no longer write to them."""
        reason = transfer.receiver.exception() if transfer.receiver.done() else None
        reason = reason or self._rank.manager.failure_records.get(transfer.room, "timed out")
        logger.warning("KV transfer from the prefill group failed: %s", reason)
        if transfer.announced:
            transfer.receiver.result().ensure_abort_notified(force_arm=True)
        transfer.free_at = now + (self._release_after if transfer.announced else 0)
        self._replies.append(CopiedKvOutput(rid=transfer.rid, missing=len(transfer.slots)))

    def _sender_has_stopped(self, transfer: _Transfer, now: float) -> bool:
        assert transfer.free_at is not None
        if not transfer.announced or now >= transfer.free_at:
            return transfer.receiver.done()
        senders = len(transfer.receiver.result().bootstrap_infos)
        return bool(self._rank.manager.is_abort_release_safe(transfer.room, senders))
