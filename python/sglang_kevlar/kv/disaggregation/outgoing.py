"""The sending end of a KV transfer: sends KV from this group's radix tree to another group."""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from sglang.srt.disaggregation.base.conn import KVPoll

from sglang_kevlar.core import clock
from sglang_kevlar.kv.disaggregation.rank import CHEAP_TOKENS, HANDSHAKE_TIMEOUT_S, TRANSFER_TIMEOUT_S, TransferRank
from sglang_kevlar.kv.messages import CopiedKvOutput, TransferKvReq

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

logger = logging.getLogger(__name__)


@dataclass
class _Transfer:
    room: int
    #: SGLang's KV sender
    sender: Any
    #: the pages of the cached prefix, from the first token on
    pages: np.ndarray
    node: Any
    lock: Any
    note: int
    #: whether the forward passes that write these pages have completed
    written: Callable[[], bool]
    deadline: float
    sent: bool = False


class Outgoing:
    """One per rank. All ranks do the same in the same step, so that their radix trees stay identical."""

    def __init__(
        self, rank: TransferRank, sender: Callable[..., Any], address: str, running: Callable[[str], Req | None]
    ) -> None:
        """``sender``: SGLang's sender class. ``address``: where receivers connect. ``running``: finds a running request
        by its id.
        """
        self.address = address
        self._rank = rank
        self._sender = sender
        self._running = running
        self._transfers: list[_Transfer] = []

    def __len__(self) -> int:
        return len(self._transfers)

    def add(self, order: TransferKvReq) -> None:
        rank = self._rank
        if (note := rank.notes.take()) is None:
            return  # the receiver times out, and the frontend retries
        key = rank.key_of(order, len(order.tokens))
        node, slots = rank.find(key)
        if len(key) - len(slots) > CHEAP_TOKENS and self._cache_output(order.rid or ""):
            node, slots = rank.find(key)
        pages = rank.pages(slots)
        lock = rank.tree.inc_lock_ref(node)  # these pages must not be evicted until they are sent
        sender = self._sender(mgr=rank.manager, bootstrap_addr=self.address, bootstrap_room=order.room)
        deadline = clock.monotonic() + HANDSHAKE_TIMEOUT_S
        self._transfers.append(_Transfer(order.room, sender, pages, node, lock, note, rank.passes_end(), deadline))

    def poll(self) -> list[CopiedKvOutput]:
        """Call this in each scheduler step while transfers are pending. Returns no replies: the receiver replies."""
        now = clock.monotonic()
        states = self._rank.agree([self._state(transfer, now) for transfer in self._transfers])
        for transfer, state in zip(self._transfers, states, strict=True):
            if state == KVPoll.Failed:
                reason = self._rank.manager.failure_records.get(transfer.room, "timed out, or failed on another rank")
                level = logging.WARNING if transfer.sent else logging.DEBUG  # the receiver may have declined
                logger.log(level, "KV transfer of %d pages to another group failed: %s", len(transfer.pages), reason)
                transfer.sender.abort()
            if state in (KVPoll.Failed, KVPoll.Success):
                transfer.sender.clear()
                self._rank.manager.failure_records.pop(transfer.room, None)
                self._rank.tree.dec_lock_ref(transfer.node, transfer.lock.to_dec_params())
                self._rank.notes.give_back(transfer.note)
        ended = (KVPoll.Failed, KVPoll.Success)
        self._transfers = [one for one, state in zip(self._transfers, states, strict=True) if state not in ended]
        return []

    def _cache_output(self, rid: str) -> bool:
        """Put the KV of a running request's output into the tree, which otherwise has only that of its prompt."""
        req = self._running(rid)
        if req is None or req.finished() or not req.output_ids or req.skip_radix_cache_insert:
            return False
        req.full_untruncated_fill_ids = array("q", req.origin_input_ids) + array("q", req.output_ids)
        # The next pass writes the KV of the last token.
        self._rank.tree.checkpoint(req, up_to=len(req.full_untruncated_fill_ids) - 1)
        return True

    def _state(self, transfer: _Transfer, now: float) -> int:
        state = int(transfer.sender.poll())
        if state == KVPoll.WaitingForInput and not transfer.sent and transfer.written():
            self._send(transfer)
            return int(KVPoll.Transferring)
        return int(KVPoll.Failed) if now > transfer.deadline and state != KVPoll.Success else state

    def _send(self, transfer: _Transfer) -> None:
        """Send the pages, now that the receiver has named its slots."""
        transfer.sent = True
        transfer.deadline = clock.monotonic() + TRANSFER_TIMEOUT_S
        had = transfer.sender.pop_decode_prefix_len() // self._rank.page
        pages = transfer.pages[had:]
        if not len(pages):
            self._rank.manager.conclude_failure(bootstrap_room=transfer.room, failure_reason="no KV to send")
            return
        self._rank.notes.write(transfer.note, transfer.room, len(pages) * self._rank.page)
        transfer.sender.init(len(pages), transfer.note)
        transfer.sender.send(pages)
