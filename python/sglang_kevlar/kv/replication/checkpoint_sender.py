"""Decides when a running request's checkpoint is sent, and sends it segment by segment.

The positions depend only on the request's tokens, so all ranks choose the same ones without talking to each other. A
request has two recent checkpoints at the target, and each new one replaces the older. So a whole one is there at any
moment, also while one rank is ahead of another. A third stays at the end of the prompt, where a regenerated answer
branches off, and so does a next turn from which the chat template has removed the reasoning.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from sglang_kevlar.kv.common.keys import checkpoint_keys, checkpoint_name, checkpoint_tokens
from sglang_kevlar.kv.replication.link_state import MAX_RESENDS, SentSequence, ShadowLink

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

    from sglang_kevlar.kv.replication.checkpoints import Checkpoints
    from sglang_kevlar.kv.replication.loopback import LoopbackSender
    from sglang_kevlar.kv.replication.own_copy import TeeSender
    from sglang_kevlar.kv.replication.sender import ShadowSender

RECENT_CHECKPOINTS = 2
#: how many checkpoints of a request the target has at most
KEPT_CHECKPOINTS = RECENT_CHECKPOINTS + 1


@dataclass
class _Checkpoint:
    position: int
    blocks: SentSequence
    #: how many segments have been queued
    segments: int = 0


@dataclass
class _Progress:
    """The checkpoints of one request on one link."""

    link: ShadowLink
    #: the first position at which the next checkpoint may be taken
    due: int = 0
    #: At the target or in flight, the oldest first.
    whole: list[_Checkpoint] = field(default_factory=list)
    sending: _Checkpoint | None = None
    #: how often a checkpoint was taken early because the target had dropped the last one
    resends: int = 0


class CheckpointSender:
    def __init__(
        self,
        checkpoints: Checkpoints,
        block: int,
        sender: ShadowSender | TeeSender | LoopbackSender,
        interval_tokens: int = 0,
    ) -> None:
        """``block``: tokens per block. ``interval_tokens`` replaces the interval that ``checkpoints`` has chosen."""
        self._checkpoints, self._block, self._sender = checkpoints, block, sender
        self._given_interval = interval_tokens
        self._tokens = checkpoint_tokens(checkpoints.blocks * block)
        self._requests: dict[bytes, _Progress] = {}
        #: the blocks of the store that a covered request needs for its checkpoints
        self.reserved_blocks = KEPT_CHECKPOINTS * checkpoints.blocks

    @property
    def interval_tokens(self) -> int:
        return self._given_interval or self._checkpoints.interval_tokens

    def take_due(self, req: Req, request: bytes, link: ShadowLink, with_kv: int, is_decoding: bool) -> int:
        """The position of the checkpoint to `begin` now; 0 if none is due. See `Checkpoints.newest`."""
        progress = self._requests.get(request)
        if progress is None or progress.link is not link:
            progress = self._requests[request] = _Progress(link, self._restart_at(with_kv) if is_decoding else 0)
        elif progress.whole and progress.whole[-1].blocks.chain.keys[-1] not in link.known:
            self._discard(progress.whole.pop())
            if progress.resends < MAX_RESENDS:
                progress.due, progress.resends = min(progress.due, self._restart_at(with_kv)), progress.resends + 1
        is_sending_prompt = progress.sending is not None and progress.sending.position <= len(req.origin_input_ids)
        if with_kv < progress.due or (req.output_ids and is_sending_prompt):
            return 0
        is_prefilled = is_decoding or with_kv >= len(req.origin_input_ids) + len(req.output_ids)
        position = self._checkpoints.newest(req, with_kv, is_prefilled)
        # A checkpoint is named after the block in which it lies, so all tokens of that block must be known.
        is_named = -(-position // self._block) * self._block <= len(req.origin_input_ids) + len(req.output_ids)
        if position < progress.due or not is_named:
            return 0
        if is_decoding:  # else a later step tries again, if this one does not begin it
            progress.due = position + 1
        return position

    def due_at(self, request: bytes, min_context: int) -> int:
        """How many tokens the request needs before a checkpoint can begin; 0 while one is being sent."""
        progress = self._requests.get(request)
        return 0 if progress is None or progress.sending is not None else max(progress.due, min_context)

    def _restart_at(self, with_kv: int) -> int:
        """Where to resume once the target has no checkpoint of a decoding request."""
        # Ranks notice that in different steps. They all have the same last state, but each step has another window.
        # They take the same window at the next multiple of the grid, and one before that only if windows are small.
        grid = self._checkpoints.grid_tokens
        return 0 if self._checkpoints.has_state or self.interval_tokens == grid else -(-with_kv // grid) * grid

    def begin(self, req: Req, sequence: SentSequence, position: int) -> None:
        """``sequence`` has the key of the block in which ``position`` lies."""
        progress, checkpoints = self._requests[sequence.request], self._checkpoints
        keys = checkpoint_keys(sequence.chain.keys, position, self._block, checkpoints.blocks)
        is_begun, is_whole = keys[0] in progress.link.known, keys[-1] in progress.link.known
        # Another computation rounds differently, so its blocks must not continue those that the target has.
        if (is_begun and not is_whole) or checkpoints.slots_of(req, position, checkpoints.segments[0]) is None:
            return
        self._abandon(progress)
        at_branch = self._at_branch(req, progress.whole)
        if len(recent := [each for each in progress.whole if each is not at_branch]) == RECENT_CHECKPOINTS:
            progress.whole.remove(recent[0])
            self._discard(recent[0])
        blocks = SentSequence(checkpoint_name(sequence.request, position), sequence.content, sequence.origin, 0)
        blocks.chain.keys, blocks.tokens, blocks.link, blocks.is_checkpoint = keys, self._tokens, progress.link, True
        if is_whole:  # another request has the same prefix
            progress.whole.append(_Checkpoint(position, blocks))
        else:
            progress.sending = _Checkpoint(position, blocks)
        progress.due = (position // self.interval_tokens + 1) * self.interval_tokens

    def _at_branch(self, req: Req, whole: list[_Checkpoint]) -> _Checkpoint | None:
        """The checkpoint for later prompts. One after the branch point may not match, so it counts an interval less."""
        branch, interval = self._checkpoints.branch_point(req), self.interval_tokens
        in_prompt = [each for each in whole if each.position <= len(req.origin_input_ids) // self._block * self._block]
        return max(in_prompt, key=lambda each: each.position - interval * (each.position > branch), default=None)

    def advance(self, req: Req, request: bytes) -> bool:
        """Send those segments of the request's checkpoint that fit now. False if a copy has run out of memory."""
        progress, segments = self._requests.get(request), self._checkpoints.segments
        while progress is not None and (sending := progress.sending) is not None:
            segment = segments[sending.segments]
            # A segment may exceed the staging memory that is free. Else a busy link would never have enough for it.
            if self._sender.free_blocks() < min(segment.blocks, self._sender.min_free_blocks):
                break
            if (slots := self._checkpoints.slots_of(req, sending.position, segment)) is None:
                progress.due = sending.position + 1
                self._abandon(progress)
                break
            if (rows := self._checkpoints.read(segment, slots)) is None:
                return False
            first = sending.blocks.sent
            sending.blocks.sent += segment.blocks
            self._sender.queue([(sending.blocks, first, sending.blocks.sent)], rows)
            sending.segments += 1
            if sending.segments == len(segments):
                progress.whole.append(sending)
                progress.sending = None
        return True

    def resumable_tokens(self, request: bytes, rows_tokens: int) -> int:
        """The last position within ``rows_tokens`` whose checkpoint is whole at the target, or in flight."""
        progress = self._requests.get(request)
        whole = progress.whole if progress is not None and progress.link is self._sender.link else []
        return max((each.position for each in whole if each.position <= rows_tokens), default=0)

    def end(self, request: bytes) -> None:
        """The request has left. Its whole checkpoints stay until they are evicted, for later turns of its chat."""
        if (progress := self._requests.pop(request, None)) is not None:
            self._abandon(progress)
            for each in progress.whole:
                self._sender.ended(each.blocks.request)

    def _abandon(self, progress: _Progress) -> None:
        if progress.sending is not None:
            self._discard(progress.sending)
            progress.sending = None

    def _discard(self, checkpoint: _Checkpoint) -> None:
        self._sender.ended(checkpoint.blocks.request, discard=True)
