"""Sends KV of this group's radix tree to other groups."""

from __future__ import annotations

import logging
import time
from array import array
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from sglang.srt.disaggregation.base.conn import KVPoll

from sglang_kevlar.kv.disaggregation.rank import ASKED_FOR, FEW, TIMEOUT, TransferRank
from sglang_kevlar.kv.messages import CopiedKvOutput, TransferKvReq

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

logger = logging.getLogger(__name__)


@dataclass
class _Sending:
    room: int
    #: SGLang's
    sender: Any
    #: of the tree's KV, from the first token on
    pages: np.ndarray
    node: Any
    lock: Any
    note: int
    #: whether this KV is complete
    written: Callable[[], bool]
    deadline: float
    sent: bool = False


class Outgoing:
    """Each rank of the group has one. All ranks do the same in the same step, so that their trees stay alike."""

    def __init__(
        self, rank: TransferRank, sender: Callable[..., Any], address: str, running: Callable[[str], Req | None]
    ) -> None:
        """``sender``: SGLang's class. ``address``: where other groups ask for KV. ``running``: finds a request."""
        self.address = address
        self._rank = rank
        self._sender = sender
        self._running = running
        self._sendings: list[_Sending] = []

    def __len__(self) -> int:
        return len(self._sendings)

    def add(self, order: TransferKvReq) -> None:
        rank = self._rank
        if (note := rank.notes.take()) is None:
            return  # the other group gives up, and the frontend asks again
        key = rank.key_of(order, len(order.tokens))
        node, slots = rank.find(key)
        if len(key) - len(slots) > FEW and self._add_answer(order.rid or ""):
            node, slots = rank.find(key)
        pages = rank.pages(slots)
        lock = rank.tree.inc_lock_ref(node)  # nobody may overwrite these pages until they are sent
        sender = self._sender(mgr=rank.manager, bootstrap_addr=self.address, bootstrap_room=order.room)
        deadline = time.monotonic() + ASKED_FOR
        self._sendings.append(_Sending(order.room, sender, pages, node, lock, note, rank.passes_end(), deadline))

    def poll(self) -> list[CopiedKvOutput]:
        """To be called in each step of the scheduler while there is something to send. The other group answers."""
        now = time.monotonic()
        states = self._rank.agree([self._state(sending, now) for sending in self._sendings])
        for sending, state in zip(self._sendings, states, strict=True):
            if state == KVPoll.Failed:
                reason = self._rank.manager.failure_records.get(sending.room, "it takes too long, or a rank has failed")
                level = logging.WARNING if sending.sent else logging.DEBUG  # the other group may need nothing
                logger.log(level, "KV of %d pages was not sent to another group: %s", len(sending.pages), reason)
                sending.sender.abort()
            if state in (KVPoll.Failed, KVPoll.Success):
                sending.sender.clear()
                self._rank.manager.failure_records.pop(sending.room, None)
                self._rank.tree.dec_lock_ref(sending.node, sending.lock.to_dec_params())
                self._rank.notes.give_back(sending.note)
        ended = (KVPoll.Failed, KVPoll.Success)
        self._sendings = [one for one, state in zip(self._sendings, states, strict=True) if state not in ended]
        return []

    def _add_answer(self, rid: str) -> bool:
        """Put the KV of a running request's output into the tree, which otherwise has only that of its prompt."""
        req = self._running(rid)
        if req is None or req.finished() or not req.output_ids or req.skip_radix_cache_insert:
            return False
        req.full_untruncated_fill_ids = array("q", req.origin_input_ids) + array("q", req.output_ids)
        # The next pass writes the KV of the last token.
        self._rank.tree.checkpoint(req, up_to=len(req.full_untruncated_fill_ids) - 1)
        return True

    def _state(self, sending: _Sending, now: float) -> int:
        state = int(sending.sender.poll())
        if state == KVPoll.WaitingForInput and not sending.sent and sending.written():
            self._send(sending)
            return int(KVPoll.Transferring)
        return int(KVPoll.Failed) if now > sending.deadline and state != KVPoll.Success else state

    def _send(self, sending: _Sending) -> None:
        """The other group has said where to."""
        sending.sent = True
        sending.deadline = time.monotonic() + TIMEOUT
        had = sending.sender.pop_decode_prefix_len() // self._rank.page
        pages = sending.pages[had:]
        if not len(pages):
            self._rank.manager.conclude_failure(bootstrap_room=sending.room, failure_reason="there is none")
            return
        self._rank.notes.write(sending.note, sending.room, len(pages) * self._rank.page)
        sending.sender.init(len(pages), sending.note)
        sending.sender.send(pages)
