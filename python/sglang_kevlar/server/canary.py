"""Sends the canaries that suspects wait for (`core.canaries`). They bypass the tokenizer manager and the journal."""

from __future__ import annotations

import logging
import secrets
from array import array
from typing import TYPE_CHECKING, Any, NamedTuple

from sglang.srt.managers.io_struct import AbortReq, TokenizedGenerateReqInput

from sglang_kevlar.core import clock
from sglang_kevlar.core.canaries import Canaries, Canary
from sglang_kevlar.core.finish_reasons import is_poison
from sglang_kevlar.core.group_source import CannotSendError, Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX
from sglang_kevlar.worker.synthetic import request_like

if TYPE_CHECKING:
    from sglang_kevlar.server.failover import SglangFailover
    from sglang_kevlar.server.in_flight import SglangRequest

logger = logging.getLogger(__name__)

#: A replica has passed too if it still serves when a canary has taken this much longer than its suspects ran.
MAX_QUEUED_S = 10.0


class _Sent(NamedTuple):
    channel: Channel
    #: `Channel.received` at that time
    received: int
    timeout_s: float


class CanarySender(RequestHooks):
    def __init__(self, failover: SglangFailover) -> None:
        self._groups = failover.groups
        self._dispatcher = failover.dispatcher
        self._mark = failover.journal.mark
        self._canaries = self._dispatcher.detector.pending.canaries = Canaries()
        #: by wire id
        self._sent: dict[str, _Sent] = {}

    def on_groups_changed(self) -> None:
        self._send_due()  # ahead of the held requests

    async def poll(self) -> None:
        for rid, (channel, received, timeout_s) in list(self._sent.items()):
            if (canary := self._canaries.running.get((channel.group, channel.epoch))) is None:
                del self._sent[rid]
                continue
            is_serving_others = channel.received > received and channel.lifecycle.serves
            is_overdue = clock.monotonic() - canary.sent_at > timeout_s
            if is_overdue and is_serving_others and not channel.lifecycle.suspicions:
                self._groups.send(channel, AbortReq(rid=rid))
                self._pass(rid)
        self._send_due()

    def on_unjournaled_output(self, wire_rid: str, message: Any, row: int | None) -> None:
        if wire_rid not in self._sent:
            return
        # After a bisection has identified it, the loss of the replica follows.
        has_ended = not is_poison(message.finished_reason) if row is None else message.finished_reasons[row] is not None
        if has_ended:
            self._pass(wire_rid)

    def _pass(self, rid: str) -> None:
        channel = self._sent.pop(rid).channel
        self._canaries.on_passed((channel.group, channel.epoch))

    def _send_due(self) -> None:
        dispatcher = self._dispatcher
        if not len(dispatcher.waiting) or not self._groups.router.any_serves():
            return
        due: dict[int, list[SglangRequest]] = {}
        for held in dispatcher.waiting:
            request = dispatcher.in_flight[held.rid]
            for lifecycle in dispatcher.waiting.awaited_canaries(request):
                if (lifecycle.group, lifecycle.epoch) not in self._canaries.running:
                    due.setdefault(lifecycle.group, []).append(request)
        for group, suspects in due.items():
            self._send(self._groups.channels[group], suspects)

    def _send(self, channel: Channel, suspects: list[SglangRequest]) -> None:
        # With the frontend's mark its outputs come back here. The suffix exempts it from --max-queued-requests.
        rid = f"{self._mark}kevlar-canary-{secrets.token_hex(8)}{MIGRATED_SUFFIX}"
        detector = self._dispatcher.detector
        prompt_tokens, output_tokens = self._canaries.lengths(max(map(detector.longest_run_tokens, suspects)))
        prompt = array("q", [1]) * prompt_tokens
        message = request_like(suspects[0].message, rid, prompt, output_tokens)
        if isinstance(message, TokenizedGenerateReqInput):
            message.cache_salt = rid  # cached KV would spare it the prefill
        logger.info("A canary of %d tokens runs on %s, before any suspect does.", len(prompt), channel.lifecycle)
        timeout_s = MAX_QUEUED_S + max(map(detector.longest_run_s, suspects))
        self._sent[rid] = _Sent(channel, channel.received, timeout_s)
        self._canaries.running[channel.group, channel.epoch] = Canary(suspects, clock.monotonic())
        try:
            self._groups.send(channel, message)
        except CannotSendError:  # nor can its suspect be sent, whose client learns why
            self._pass(rid)
