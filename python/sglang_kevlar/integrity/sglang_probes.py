"""Sends probes to worker groups, as SGLang requests that bypass the tokenizer manager and the journal.

So a probe has no usage, metrics, trace or request log, and never migrates. Control requests have priority: SGLang
flushes its cache or releases memory only when no request runs, so probes are aborted first.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
from collections import defaultdict
from dataclasses import dataclass
from typing import Any

from sglang.srt.managers.io_struct import (
    AbortReq,
    CheckWeightsReqInput,
    FlushCacheReqInput,
    GetInternalStateReq,
    ResumeMemoryOccupationReqInput,
    TokenizedGenerateReqInput,
)
from sglang.srt.sampling.sampling_params import SamplingParams

from sglang_kevlar.core import clock
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.finish_reasons import Reason, is_non_finite, is_poison
from sglang_kevlar.core.group_source import CannotSendError, Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.integrity.probe import InconclusiveError, Probe
from sglang_kevlar.integrity.scores import Scores
from sglang_kevlar.server.control_requests import ControlRequests, is_under_load
from sglang_kevlar.upstream.adapter import kv_api, outputs_api
from sglang_kevlar.worker.messages import PROBE_SUFFIX, WEIGHT_UPDATES, audit_feature

#: includes the time in the scheduler's queue, where a probe yields to all clients
PROBE_TIMEOUT_S = 120.0
#: how long a control request waits for aborted probes to end
ABORT_TIMEOUT_S = 10.0
#: No probe starts for this long after a control request, because the request may not have been sent yet.
QUIET_S = 2.0
#: A scheduler is still busy for a moment after a request's last output.
SETTLE_S = 0.25
#: With slow steps that moment is longer. Until this long after a probe, a flush waits for an idle scheduler.
FLUSH_WAIT_S = 3.0
#: after so many probes of one kind in a row have ended with the loss of their group, audits are suspended
MAX_CRASHES = 3


@dataclass
class _Running:
    channel: Channel
    probe: Probe
    #: gets the scores, or the reason why there are none
    ended: asyncio.Future[Scores | str]


class SglangProbes(RequestHooks):
    def __init__(self, failover: Failover[Any], control: ControlRequests, release_discards_weights: bool) -> None:
        """``release_discards_weights``: whether the weights have arbitrary content after a release and a resume."""
        self._release_discards_weights = release_discards_weights
        self._control = control
        self._groups, self._dispatcher = failover.groups, failover.dispatcher
        # With the frontend's mark, outputs come back to this frontend, and its successor aborts what is left.
        self._rid_prefix = f"{failover.journal.mark}kevlar-audit-{secrets.token_hex(8)}."
        self._numbers = itertools.count()
        self._running: dict[str, _Running] = {}
        #: counts control requests; scores from before and after one are not comparable
        self.generation = 0
        self._quiet_until = 0.0
        self._last_ended_at = -math.inf
        #: whether a trainer has overwritten or discarded the weights, and has not updated them yet
        self._weights_are_void = False
        #: by the probe's number of decode steps, which tells the known answer from KV audits
        self._crashes: defaultdict[int, CircuitBreaker] = defaultdict(lambda: CircuitBreaker(MAX_CRASHES))

    def obstacle(self) -> str | None:
        """Why no probe may start now, or None."""
        now = clock.monotonic()
        if any(breaker.is_open(now) for breaker in self._crashes.values()):
            return "audits are suspended, because worker groups have crashed while they ran probes"
        if self._weights_are_void:
            return "the weights were released or reset, and have not been updated since"
        if now < self._quiet_until or not self._control.is_idle():
            return "generation is paused, or an admin call is in progress"
        if not self._dispatcher.all_have_resumed():
            return "migrated requests are resuming"
        if self._dispatcher.may_run_suspect():
            return "requests are suspected of a crash"  # beside a probe, another crash would prove nothing
        return None

    async def run(self, channel: Channel, generation: int, probe: Probe) -> Scores:
        """``generation``: its value when the audit began. Raises InconclusiveError."""
        if channel.closed or generation != self.generation:
            raise InconclusiveError("the group was lost, or an admin call has interrupted the audit")
        if (obstacle := self.obstacle()) is not None:
            raise InconclusiveError(obstacle)
        if (feature := audit_feature(probe.decode_steps)) in channel.lifecycle.features_off:
            raise InconclusiveError(f"{feature} is switched off; see `ctl features`")
        rid = f"{self._rid_prefix}{next(self._numbers)}{PROBE_SUFFIX}"
        running = self._running[rid] = _Running(channel, probe, asyncio.get_running_loop().create_future())
        try:
            self._groups.send(channel, request_for(rid, probe))
            with self._dispatcher.detector.probing(channel.group, channel.epoch):
                await asyncio.wait([running.ended], timeout=PROBE_TIMEOUT_S)
        except CannotSendError as error:
            running.ended.set_result(str(error))
        finally:
            del self._running[rid]
            self._last_ended_at = clock.monotonic()
            if not running.ended.done():
                self._groups.send(channel, AbortReq(rid=rid))
        result = running.ended.result() if running.ended.done() else f"no response within {PROBE_TIMEOUT_S:g} s"
        if isinstance(result, str):
            raise InconclusiveError(result)
        if generation != self.generation:
            raise InconclusiveError("an admin call has interrupted the audit")
        self._crashes[probe.decode_steps].succeeded()
        return result

    async def before_control(self, request: object) -> None:
        if isinstance(request, GetInternalStateReq):
            return  # routers poll it, and it changes nothing
        self.generation += 1
        if isinstance(request, WEIGHT_UPDATES):
            self._weights_are_void = False
        elif _voids_weights(request, self._release_discards_weights):
            self._weights_are_void = True
        self._quiet_until = clock.monotonic() + ABORT_TIMEOUT_S + QUIET_S
        if self._running:
            for rid, running in self._running.items():
                self._groups.send(running.channel, AbortReq(rid=rid))
            await asyncio.wait([running.ended for running in self._running.values()], timeout=ABORT_TIMEOUT_S)
            await asyncio.sleep(SETTLE_S)
        elif (unsettled_s := self._last_ended_at + SETTLE_S - clock.monotonic()) > 0:
            await asyncio.sleep(unsettled_s)
        # With retracted requests a scheduler flushes at once, but never becomes idle.
        if isinstance(request, FlushCacheReqInput) and not (self._control.paused or is_under_load(request)):
            wait_s = self._last_ended_at + FLUSH_WAIT_S - clock.monotonic()
            if wait_s > (request.timeout_s or 0):
                request.timeout_s = wait_s
        self._quiet_until = clock.monotonic() + QUIET_S

    def on_unjournaled_output(self, wire_rid: str, message: Any, row: int | None) -> None:
        if (running := self._running.get(wire_rid)) is None or running.ended.done():
            return
        reason: Reason = message.finished_reason or {"type": "abort"} if row is None else message.finished_reasons[row]
        if reason is None:
            return
        if is_poison(reason):
            self._dispatcher.detector.on_poison_elsewhere([(running.channel.group, running.channel.epoch)])
        if is_non_finite(reason):
            running.ended.set_result(Scores([math.nan], cached_tokens=running.probe.scored_after))
        elif row is None or reason["type"] == "abort":
            running.ended.set_result(f"the probe was aborted: {str(reason.get('message', 'by an admin call'))[:200]}")
        else:
            running.ended.set_result(_scores_in(message, row, running.probe))

    def on_group_lost(self, group: int, epoch: int) -> None:
        for rid, running in self._running.items():
            if running.channel.group != group:
                self._groups.send(running.channel, AbortReq(rid=rid))  # the migrated requests go first
            elif not running.ended.done():
                running.ended.set_result("the group was lost")
                self._crashes[running.probe.decode_steps].failed(clock.monotonic())


def _voids_weights(request: object, release_discards_weights: bool) -> bool:
    # The resume counts, because a release may be refused, and is then followed by no resume.
    if isinstance(request, ResumeMemoryOccupationReqInput):
        return release_discards_weights and (not request.tags or "weights" in request.tags)
    return isinstance(request, CheckWeightsReqInput) and request.action == "reset_tensors"


def request_for(rid: str, probe: Probe) -> TokenizedGenerateReqInput:
    context = probe.context
    params = SamplingParams(
        max_new_tokens=probe.decode_steps,
        temperature=probe.temperature,
        ignore_eos=True,
        custom_params={"kevlar_shadow": False},
    )
    params.normalize(None)
    return TokenizedGenerateReqInput(
        rid=rid,
        input_text=None,
        input_ids=context.tokens,
        input_embeds=None,
        mm_inputs=None,
        token_type_ids=None,
        sampling_params=params,
        return_logprob=True,
        logprob_start_len=probe.scored_after,
        top_logprobs_num=0,
        token_ids_logprob=None,
        stream=False,
        lora_id=context.lora_id,
        extra_key=context.extra_key,
        cache_salt=context.cache_salt,
        routed_dp_rank=context.dp_rank,
        no_logs=True,
        **({} if probe.is_cached_afterwards else kv_api.fields_to_skip_insertion()),
    )


def _scores_in(batch: Any, row: int, probe: Probe) -> Scores | str:
    # The first position has no logprob: SGLang computes no logits for the token before it.
    prompt = list(batch.input_token_logprobs_val[row] or ())[1:] if batch.input_token_logprobs_val else []
    if len(prompt) != len(probe.context.tokens) - probe.scored_after - 1 or None in prompt:
        return "the group does not return the logprobs of prompt tokens"
    output = zip(outputs_api.tokens(batch, row), batch.output_token_logprobs_val[row] or (), strict=False)
    return Scores(prompt, list(output)[: probe.decode_steps], outputs_api.cached_tokens(batch, row, 0))
