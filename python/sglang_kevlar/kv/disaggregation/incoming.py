"""Lets other groups write KV into this group's pool, and puts it into the radix tree when it is there."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import torch
from sglang.srt.disaggregation.base.conn import KVPoll
from sglang.srt.mem_cache.base_prefix_cache import InsertParams
from sglang.srt.mem_cache.common import evict_from_tree_cache
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.kv.disaggregation.rank import FEW, TIMEOUT, TransferRank
from sglang_kevlar.kv.messages import CopiedKvOutput, TransferKvReq

logger = logging.getLogger(__name__)

#: What the ranks agree on about a transfer. Above `_GOING`: KV of so many tokens has come.
_FAILED, _GOING = 0, 1
#: What comes may take one part in so many of the pool, or be a single request. SGLang's transfer may hang for minutes,
#: and the group's own requests need the rest.
_SHARE = 2


@dataclass
class _Coming:
    rid: str
    room: int
    #: of all tokens that the request can use KV of
    key: RadixKey
    #: the tree has so many of them
    have: int
    slots: torch.Tensor
    node: Any
    lock: Any
    note: int
    #: SGLang's
    receiver: Future[Any]
    #: whether nobody writes to these slots any more who had them before
    unused: Callable[[], bool]
    deadline: float
    #: whether the other group knows these slots
    announced: bool = False
    #: Set when the transfer has failed (monotonic time): then the other group writes to the slots no more, even if it
    #: has not said so.
    free_at: float | None = None


class Incoming:
    """Each rank of the group has one. All ranks do the same in the same step, so that their trees stay alike."""

    #: nobody asks this group for KV
    address = ""

    def __init__(self, rank: TransferRank, receiver: Callable[..., Any], release_after: float) -> None:
        """``receiver``: SGLang's class. ``release_after``: seconds in which a failed sender has stopped to write."""
        self._rank = rank
        self._receiver = receiver
        self._release_after = release_after
        self._comings: list[_Coming] = []
        self._answers: list[CopiedKvOutput] = []
        # The first question to another group may take seconds.
        self._dialler = ThreadPoolExecutor(1, "kv-transfer")

    def __len__(self) -> int:
        return len(self._comings) + len(self._answers)

    def add(self, order: TransferKvReq) -> None:
        assert order.rid is not None
        rank, tree = self._rank, self._rank.tree
        # The last token is computed in any case, for its logits.
        key = rank.key_of(order, (len(order.tokens) - 1 - rank.ahead) // rank.page * rank.page)
        node, slots = rank.find(key)
        have, wanted = len(slots), len(key) - len(slots)
        lock = tree.inc_lock_ref(node)
        fits = not self._comings or len(key) + self._taken() <= rank.allocator.size // _SHARE
        room, note = None, rank.notes.take() if wanted > FEW and fits else None
        if note is not None:
            evict_from_tree_cache(tree, wanted)
            room = rank.allocator.alloc(wanted)
        if note is None or room is None:  # it is not worth it, or the group's own requests need the room
            if note is not None:
                rank.notes.give_back(note)
            tree.dec_lock_ref(node, lock.to_dec_params())
            failed = any(coming.free_at is not None for coming in self._comings)
            self._answers.append(CopiedKvOutput(rid=order.rid, missing=wanted, was_full=wanted > FEW and not failed))
            self._dialler.submit(self._decline, order.source, order.room)
            return
        receiver = self._dialler.submit(self._dial, order.source, order.room)
        deadline = time.monotonic() + TIMEOUT
        self._comings.append(
            _Coming(order.rid, order.room, key, have, room, node, lock, note, receiver, rank.passes_end(), deadline)
        )

    def poll(self) -> list[CopiedKvOutput]:
        """To be called in each step of the scheduler while something comes. Returns what the frontend is to be told."""
        now = time.monotonic()
        states = self._rank.agree([self._state(coming, now) for coming in self._comings])
        self._comings = [
            coming for coming, state in zip(self._comings, states, strict=True) if not self._act(coming, state, now)
        ]
        answers, self._answers = self._answers, []
        return answers

    def _taken(self) -> int:
        """How many tokens of the pool nobody else can use while something comes."""
        locked = {coming.node: coming.have for coming in self._comings}
        return sum(locked.values()) + sum(len(coming.slots) for coming in self._comings)

    def _dial(self, source: str, room: int) -> Any:
        if not self._rank.manager.try_ensure_parallel_info(source):
            raise ConnectionError(f"the group at {source} does not answer")
        receiver = self._receiver(mgr=self._rank.manager, bootstrap_addr=source, bootstrap_room=room)
        receiver.init(0)
        return receiver

    def _decline(self, source: str, room: int) -> None:
        """The other group need not keep the KV."""
        receiver = self._dial(source, room)
        receiver.abort()
        receiver.clear()
        self._rank.manager.failure_records.pop(room, None)

    def _state(self, coming: _Coming, now: float) -> int:
        if coming.free_at is not None:
            return int(self._is_left_alone(coming, now))
        if not coming.receiver.done():
            return _GOING
        if coming.receiver.exception() is not None or now > coming.deadline:
            return _FAILED
        receiver = coming.receiver.result()
        state = receiver.poll()
        if state == KVPoll.Success:
            tokens = self._rank.notes.read(coming.note, coming.room)
            return _GOING + tokens if tokens else _FAILED
        if state == KVPoll.Failed:
            return _FAILED
        if not coming.announced and coming.unused():
            coming.announced = True
            pages = self._rank.pages(coming.slots)
            receiver.send_metadata(pages, coming.note, None, decode_prefix_len=coming.have)
        return _GOING

    def _act(self, coming: _Coming, state: int, now: float) -> bool:
        """Do what the ranks have agreed on. Returns whether this transfer is over."""
        if coming.free_at is not None:
            if not state:
                return False
            self._rank.allocator.free(coming.slots)
            self._rank.manager.clear_deferred_abort_state(coming.room)
        elif state == _GOING:
            return False
        elif state == _FAILED:
            self._fail(coming, now)
            return False
        else:
            self._insert(coming, state - _GOING)
        if coming.receiver.exception() is None:
            coming.receiver.result().clear()
        self._rank.manager.failure_records.pop(coming.room, None)
        self._rank.tree.dec_lock_ref(coming.node, coming.lock.to_dec_params())
        self._rank.notes.give_back(coming.note)
        return True

    def _insert(self, coming: _Coming, came: int) -> None:
        key = coming.key[: coming.have + came]
        # Another request may have computed some of it meanwhile.
        _, matched = self._rank.find(key)
        known = len(matched) - coming.have
        value = torch.cat([matched.to(coming.slots.dtype), coming.slots[known:came]])
        for unneeded in (coming.slots[:known], coming.slots[came:]):
            if len(unneeded):
                self._rank.allocator.free(unneeded)
        if known < came:
            self._rank.tree.insert(InsertParams(key=key, value=value, prev_prefix_len=len(matched)))
        self._answers.append(CopiedKvOutput(rid=coming.rid, missing=len(coming.key) - len(key)))

    def _fail(self, coming: _Coming, now: float) -> None:
        """The slots stay taken until nobody writes to them any more."""
        reason = coming.receiver.exception() if coming.receiver.done() else None
        reason = reason or self._rank.manager.failure_records.get(coming.room, "it takes too long")
        logger.warning("KV of a request did not come from the group that computed its prompt: %s", reason)
        if coming.announced:
            coming.receiver.result().ensure_abort_notified(force_arm=True)
        coming.free_at = now + (self._release_after if coming.announced else 0)
        self._answers.append(CopiedKvOutput(rid=coming.rid, missing=len(coming.slots)))

    def _is_left_alone(self, coming: _Coming, now: float) -> bool:
        assert coming.free_at is not None
        if not coming.announced or now >= coming.free_at:
            return coming.receiver.done()
        senders = len(coming.receiver.result().bootstrap_infos)
        return bool(self._rank.manager.is_abort_release_safe(coming.room, senders))
