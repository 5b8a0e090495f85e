"""Polls one epoch of an external worker, and says when the worker is suspect or lost.

A cheap request every second shows that its HTTP server responds. The tokens of its requests show that its scheduler
makes progress: its requests leave after seconds (`stall_watch`), and it is lost much later (`silence`).

A worker that runs SGLang-Kevlar outlives its replicas, and says in ``/ready`` that it has none. It is then lost as soon
as another worker serves. Until then its requests stay, because it has their KV. A request that the router cannot resume
stays in any case, and keeps the epoch from ending. So does one that the worker has in quarantine, or that makes
progress on one of its siblings (`pod_requests`).
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, NoReturn, cast

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.dp_rank_choice import DpRankChoice
from sglang_kevlar.core.drain import Drainer
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.step_times import hardware_name
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.pod_protocol.corruption_report import CORRUPTION_FIELD, CorruptionReport
from sglang_kevlar.pod_protocol.sibling_report import REPORT_FIELD, REPORT_HEADER, SiblingReport
from sglang_kevlar.router.workers import health, own_trouble
from sglang_kevlar.router.workers.addresses import is_unreachable
from sglang_kevlar.router.workers.handover import WorkerHandover
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.model_info import ModelInfo, ModelWatch, may_be_blocked
from sglang_kevlar.router.workers.pod_faults import PodFaults
from sglang_kevlar.router.workers.pod_requests import PodRequests
from sglang_kevlar.router.workers.server_info import ServerFacts
from sglang_kevlar.router.workers.silence import Verdict, WorkerPoll, WorkerSilence
from sglang_kevlar.router.workers.slow_polls import SlowPolls
from sglang_kevlar.router.workers.stall_watch import IDLE_LOOK_INTERVAL_S, LOOK_INTERVAL_S, StallWatch, WorkerLook
from sglang_kevlar.router.workers.table import ExternalWorker
from sglang_kevlar.router.workers.worker_adapters import WorkerAdapters
from sglang_kevlar.router.workers.worker_channel import WorkerChannel

logger = logging.getLogger(__name__)

#: Beyond this share of its KV cache in use, a worker may keep the next request waiting although its queue is empty.
#: SGLang reserves the rest for the tokens that running requests will generate.
FULL_KV_SHARE = 0.6

#: Interval between two polls of a responsive worker.
POLL_INTERVAL_S = 1.0
#: Interval between two polls of an unresponsive worker.
FAST_POLL_INTERVAL_S = 0.1
#: A worker that takes longer to respond to a poll is suspect. One that has been slow gets a longer timeout.
POLL_TIMEOUT_S = 1.0
#: Prompt tokens that a worker prefills in one batch (SGLang's --max-prefill-tokens).
PREFILL_BATCH_TOKENS = 16_384
#: SGLang tokenizes a prompt on its event loop, before it checks the length. This is added to --lease for each million
#: estimated tokens that were just sent, and is about four times what a fast tokenizer takes.
ENCODE_S_PER_MTOKEN = 25.0
#: A prompt counts as just sent until the worker has answered so many polls.
ENCODE_POLLS = 3
#: A worker that runs SGLang-Kevlar is lost when it has had no replica for this long. A warm standby takes less. It
#: exceeds `POLL_INTERVAL_S`, so that workers which fail together are not given each other's requests.
NO_REPLICA_GRACE_S = 1.5
#: The core moves requests within this time after the poll that has confirmed the reports on them.
CONFIRMED_FOR_S = 0.1
_LOADS_PATH = "/v1/loads?include=core"
_ASK_FOR_SIBLING_REPORT = REPORT_HEADER + b": 1\r\n"


class _Reply(NamedTuple):
    """The result of one request for ``/model_info``."""

    #: Why the worker counts as silent; empty if it has responded, or if `is_throttled`.
    why_silent: str = ""
    is_from_proxy: bool = False
    #: A proxy limits the rate of requests, which says nothing about the worker.
    is_throttled: bool = False
    model: ModelInfo | None = None


class _OwnTroubleError(Exception):
    """A poll has failed for a cause in the router, and says nothing about the worker."""

    def __init__(self, cause: str, is_refusal: bool) -> None:
        """``is_refusal``: the router's key or certificates do not fit this worker, whereas they may fit others."""
        super().__init__(cause)
        self.is_refusal = is_refusal


class WorkerMonitor:
    def __init__(
        self,
        args: KevlarArgs,
        worker: ExternalWorker,
        facts: ServerFacts,
        http: WorkerHttp,
        model_watch: ModelWatch,
        adapters: WorkerAdapters,
        on_suspicion: Callable[[str], None],
        drainer: Callable[[], Drainer | None],
    ) -> None:
        """``on_suspicion``: gets the reason why the worker should get no new requests, or an empty string.
        ``drainer``: returns that of the failover core, if there is a core yet.
        """
        self._args = args
        self._worker = worker
        self._on_suspicion = on_suspicion
        self._drainer = drainer
        self.facts = facts
        self.http = http
        self._model_watch = model_watch
        self._adapters = adapters
        #: Why the worker was silent at the last poll that has shown anything; empty if it was not.
        self._why_silent = ""
        self._was_throttled = False
        self._polls = SlowPolls(args.lease)
        #: Whether a proxy has answered the last poll in the worker's place.
        self._was_from_proxy = False
        #: Whether the worker has been silent for --lease, and is kept because a proxy may only throttle the polls.
        self._is_spared = False
        #: The polls for failed requests: how many have begun, and the reply and number of the last one that has ended.
        self._shared_polls = 0
        self._shared_reply = _Reply()
        self._shared_reply_number = 0
        self._shared_poll_lock = asyncio.Lock()
        self.silence = WorkerSilence(args)
        #: Chooses each request's DP rank; None leaves that to the worker.
        self.ranks = DpRankChoice(facts.ranks, args) if args.dp_aware and facts.ranks > 1 else None
        self.channel: WorkerChannel | None = None
        self.on_weights_changed: Callable[[], None] = lambda: None
        #: Called when `GroupLifecycle.ending` has changed, and when reports are confirmed.
        self.on_changed: Callable[[], None] = lambda: None
        self._handover: WorkerHandover | None = None
        #: Why the worker should get no new requests; empty if it should.
        self.unready = ""
        #: Monotonic time since which generation is paused; None if it is not.
        self.paused_since: float | None = None
        #: Whether the worker says that it has no replica.
        self.lacks_replica = False
        #: Asks the worker for a token while `silence` or `_stalls` needs that.
        self.probe: asyncio.Task[None] | None = None
        self.passed_probes = 0
        self._stalls = StallWatch(facts.info.get("chunked_prefill_size") or 0, clock.monotonic())
        #: Whether ``/ready`` last said no, as it does from the first moment of a pause.
        self._says_unready = False
        #: Monotonic time since which ``/ready`` has said so without a break.
        self._unready_since = math.inf
        #: `_may_be_silent` at the last poll
        self._is_excused = False
        #: The router's own trouble at the last poll; empty if it had none.
        self._own_trouble = ""
        #: Monotonic time of the last poll that was not refused, or at which new tokens had arrived.
        self._usable_at = clock.monotonic()
        self._usable_tokens = 0
        self._pod_requests = PodRequests(args)
        #: None until there is a failover core
        self._pod_faults: PodFaults | None = None
        #: The poll for `confirm_reports`, and the monotonic time of its last reply.
        self._confirming: asyncio.Task[None] | None = None
        self._confirmed_at = -math.inf
        #: Monotonic time since which a verdict of `silence` has been put off for a quarantine; None if none is.
        self._deferred_since: float | None = None

    def attempt_header(self, wire_rid: str) -> bytes:
        """The line that tells a worker of SGLang-Kevlar about a client's request; empty for any other."""
        drainer = self._drainer()
        if not self.facts.is_kevlar or drainer is None or self.channel is None:
            return b""
        request = drainer.dispatcher.find(wire_rid, self.channel) or drainer.planned.find(wire_rid)
        if request is None:
            return b""
        self._faults_in(drainer).on_attempt(self._pod_requests.name_of(wire_rid), request.entry.rid)
        return self._pod_requests.header_line(request, wire_rid)

    def _faults_in(self, drainer: Drainer) -> PodFaults:
        if self._pod_faults is None:
            self._pod_faults = PodFaults(cast(FailoverEvents, drainer.dispatcher.events))
        return self._pod_faults

    def confirm_reports(self) -> bool:
        """See `Channel.confirm_reports`."""
        if self._worker.lifecycle.sibling is None or clock.monotonic() - self._confirmed_at < CONFIRMED_FOR_S:
            return True
        if self._confirming is None or self._confirming.done():
            self._confirming = asyncio.ensure_future(self._poll_to_confirm())
        return False

    async def _poll_to_confirm(self) -> None:
        """A poll that fails counts too, or a worker that does not respond would keep its requests."""
        self._pod_requests.expect_news()
        await self._poll_sibling_report()
        self._confirmed_at = clock.monotonic()
        self.on_changed()

    async def is_alive(self, lifecycle: GroupLifecycle, was_misrouted: bool = False) -> bool:
        """Whether the worker is alive after a request has failed there. Waits until it responds or its epoch ends.

        A request does not wait for a proxy if another worker serves, and the request has evidently not crashed this
        one: it ``was_misrouted``, or other requests go on.
        """
        tokens = None
        while lifecycle.is_ready:
            try:
                reply = await self._ask_for_request(lifecycle)
            except _OwnTroubleError:
                break  # nothing speaks against the worker, and the wait would have no end
            has_output = tokens not in (None, self._tokens)
            tokens = self._tokens
            may_leave = (
                reply.is_from_proxy and (was_misrouted or has_output or self._is_spared) and self._another_serves()
            )
            if not reply.why_silent or may_leave:
                break
            await asyncio.sleep(FAST_POLL_INTERVAL_S)
        return lifecycle.is_ready

    async def is_replaced_by_proxy(self, lifecycle: GroupLifecycle) -> bool:
        """Whether a proxy answers a poll in the worker's place now."""
        try:
            return (await self._ask_for_request(lifecycle)).is_from_proxy
        except _OwnTroubleError:
            return False

    async def _ask_for_request(self, lifecycle: GroupLifecycle) -> _Reply:
        """All requests of a worker may fail at once, so they share the first poll that begins after this call."""
        earlier_polls = self._shared_polls
        async with self._shared_poll_lock:
            if self._shared_reply_number <= earlier_polls:
                self._shared_polls += 1
                reply = self._shared_reply = await self._ask()
                self._shared_reply_number = self._shared_polls
                if reply.is_from_proxy and lifecycle.is_ready:
                    self._on_suspicion(reply.why_silent)  # until the next poll, more requests would fail alike
            return self._shared_reply

    @property
    def _timeout_s(self) -> float:
        return self._polls.timeout_s(POLL_TIMEOUT_S)

    @property
    def _is_slow(self) -> bool:
        return self._polls.last_s > POLL_TIMEOUT_S

    @property
    def _tokens(self) -> int:
        return 0 if self.channel is None else self.channel.tokens

    async def poll_until_lost(self) -> Loss:
        """Poll the worker. Returns when its HTTP server has been silent for --lease, or its scheduler hangs."""
        polled_at = first_unanswered_at = clock.monotonic()
        silent_for, tokens, answers = 0.0, 0, 0
        #: `WorkerChannel.tokens_to_encode` at the last polls that the worker answered
        encoded = deque([0], maxlen=ENCODE_POLLS)
        while True:
            await asyncio.sleep(self._interval_s(silent_for))
            channel = self.channel
            if not silent_for:
                first_unanswered_at = clock.monotonic()
            waiting, to_encode = (len(channel.on_next_answer), channel.tokens_to_encode) if channel else (0, 0)
            timeout_s = self._timeout_s
            try:
                silent = self._note(await self._ask())
            except _OwnTroubleError as trouble:
                if (loss := self._judge_own_trouble(trouble)) is not None:
                    return loss
                polled_at = clock.monotonic()
                continue
            self._own_trouble, self._usable_at = "", clock.monotonic()
            poll, now = await self._poll(responds=not silent), clock.monotonic()
            # Only time during which we polled counts, and a worker that generates tokens is alive however slow it is.
            # If a poll took longer than it can, the router itself has stalled, and that is why the poll has timed out.
            longest_s = 0.0 if self._was_throttled else POLL_INTERVAL_S + timeout_s
            elapsed, polled_at = min(now - polled_at, longest_s), now
            is_alive = (poll.tokens, self._polls.answers) != (tokens, answers)
            silent_for = silent_for + elapsed if silent and not is_alive else 0.0
            answers = self._polls.answers
            if poll.tokens != tokens:
                self.paused_since = None
            self._is_excused = self._may_be_silent(now)
            if self._is_excused:
                self.silence = WorkerSilence(self._args)
            tokens = poll.tokens
            just_sent = channel.tokens_to_encode - encoded[0] if channel else 0
            is_overdue = silent_for >= self._args.lease + ENCODE_S_PER_MTOKEN * just_sent / 1e6
            self._is_spared = is_overdue and await self._may_be_throttled(silent_for)
            if is_overdue and not self._is_spared:
                facts = FailureFacts(is_from_outside=await is_unreachable(self.http))
                return Loss("hang", silent, now - silent_for, first_unanswered_at, facts)
            if not silent and channel is not None:
                encoded.append(to_encode)
                for callback in channel.on_next_answer[:waiting]:
                    callback()
                del channel.on_next_answer[:waiting]
                if (loss := self._judge_scheduler(channel, poll, now)) is not None:
                    return loss
            if self._has_lost_name():
                return Loss("network", self._why_nameless(), now)
            self._on_suspicion(self._suspicion(silent))

    async def _may_be_throttled(self, silent_for: float) -> bool:
        """A proxy ends the requests of a worker that has exited, and a stream shows by itself whether one is alive.

        So only requests that are still open and owe no token yet are waited for, and no longer than --hold-timeout.
        """
        channel = self.channel
        has_silent_requests = channel is not None and channel.generates and not channel.has_streams
        is_worth_waiting = has_silent_requests and silent_for < self._args.hold_timeout
        return is_worth_waiting and self._was_from_proxy and await health.may_be_throttled(self.http, POLL_TIMEOUT_S)

    async def watch_for_stalls(self) -> NoReturn:
        """Tell the core when the worker stalls, and when it recovers. This sends nothing but a probe."""
        # The silence of a prefill or decode worker may be due to its partner.
        if not self._args.detects_slow_groups or self.facts.worker_type:
            await asyncio.Event().wait()
        while True:
            is_active = self._stalls.quiet_s > POLL_INTERVAL_S or (self.channel is not None and self.channel.running)
            await asyncio.sleep(LOOK_INTERVAL_S if is_active else IDLE_LOOK_INTERVAL_S)
            if (channel := self.channel) is None:
                continue
            watch, now = channel.lifecycle.watch, clock.monotonic()
            self._stalls.look(self._look_at(channel), now)
            watch.quiet.note(self._stalls.quiet_s, now)
            if self.probe is None or not self._needs_probe:  # only a poll repeats a probe that has failed
                self._update_probe(channel)
            if watch.stall != self._stalls.stall:
                watch.stall = self._stalls.stall
                self._on_suspicion(self._suspicion(self._why_silent))

    def _look_at(self, channel: WorkerChannel) -> WorkerLook:
        is_unseen = bool(self._why_silent or self._own_trouble) or self._was_throttled or self._is_slow
        report = channel.lifecycle.sibling
        return WorkerLook(
            outputs=channel.tokens + self.passed_probes,
            loads=channel.loads,
            has_streams=channel.has_streams,
            prompts=channel.prompt_tokens,
            has_media=any(rid in channel.prompt_tokens for rid in channel.with_media),
            is_shared=channel.is_shared,
            is_probed=self.probe is not None and not self.probe.done(),
            prefill_token_s=channel.lifecycle.prefill_time.usual_token_s,
            may_stall=not (is_unseen or self._says_unready or self._is_excused),
            has_requests=channel.runs_model,
            streamed=channel.streamed,
            says_healthy=report is not None and bool(report.is_healthy),
        )

    def _interval_s(self, silent_for: float) -> float:
        return FAST_POLL_INTERVAL_S if silent_for and not self._was_throttled else POLL_INTERVAL_S

    def _note(self, reply: _Reply) -> str:
        """Returns why the worker is silent. A throttled poll leaves that as it was."""
        self._was_throttled = reply.is_throttled
        self._was_from_proxy = reply.is_from_proxy
        if not reply.is_throttled:
            self._why_silent = reply.why_silent
        if reply.model is not None:
            self._model_watch.on_poll(reply.model)
        return self._why_silent

    def _suspicion(self, silent: str) -> str:
        stalled = "" if self._stalls.stall is None else f"{self.http.url} has stalled"
        hangs = self.silence.suspicion or stalled
        nameless = "" if self._worker.lifecycle.ending else self._why_nameless()
        slow = f"{self.http.url} responds slowly" if self._is_slow else ""
        return nameless or silent or self._model_watch.suspicion or hangs or self.unready or slow

    def _why_nameless(self) -> str:
        return f"the host name of {self.http.url} no longer exists" if self.http.host.is_gone else ""

    def _has_lost_name(self) -> bool:
        """A terminating pod loses its name at once, and still finishes its requests. So those are waited for."""
        is_idle = self.channel is None or self.channel.running <= len(self.channel.lifecycle.waiting_for_capacity)
        return self.http.host.is_gone and is_idle and not self._is_handing_over()

    def _is_handing_over(self) -> bool:
        drainer = self._drainer()
        return self._handover is not None and drainer is not None and drainer.needs_group(self._worker.lifecycle)

    def _judge_own_trouble(self, trouble: _OwnTroubleError) -> Loss | None:
        """The worker keeps its requests. If it refuses the router, new requests prefer other workers, and it is given
        up after --hold-timeout without output: no poll could show that it hangs."""
        cause, now = str(trouble), clock.monotonic()
        if cause != self._own_trouble:
            logger.warning("Cannot poll %s, which keeps its requests: %s", self.http.url, cause)
            self._own_trouble = cause
        if self._tokens != self._usable_tokens or not trouble.is_refusal:
            self._usable_at, self._usable_tokens = now, self._tokens
        if trouble.is_refusal:
            self._on_suspicion(cause)
        return Loss("unfit", cause, self._usable_at) if now - self._usable_at > self._args.hold_timeout else None

    def _may_be_silent(self, now: float) -> bool:
        """Whether a lack of tokens is no reason to take the worker's requests away."""
        is_paused = self.paused_since is not None and now - self.paused_since < self._args.hold_timeout
        # SGLang-Kevlar detects its own hangs, and its --hold-timeout bounds the wait for its replica.
        recovers_by_itself = self.lacks_replica or (self.facts.is_kevlar and not self._another_serves())
        return is_paused or recovers_by_itself

    async def poll_readiness(self) -> Loss:
        """Follow the worker's ``/ready``. Returns when the worker has no replica, and others take its requests."""
        interval_s = POLL_INTERVAL_S
        while True:
            await asyncio.sleep(interval_s)
            interval_s = POLL_INTERVAL_S
            try:
                status, lost_for_s = await health.readiness(self.http, self._timeout_s)
            except OSError:
                continue
            if status == 429:
                continue
            if not self._says_unready:
                self._unready_since = clock.monotonic()
            self._says_unready = status == 503
            self.lacks_replica = lost_for_s is not None
            self._note_pause()
            if lost_for_s is None:
                await self._explain_readiness(status)
                self._note_pause()
                continue
            self.unready = f"{self.http.url} has no replica"
            self._on_suspicion(self.unready)
            if lost_for_s < NO_REPLICA_GRACE_S:
                interval_s = min(POLL_INTERVAL_S, max(FAST_POLL_INTERVAL_S, NO_REPLICA_GRACE_S - lost_for_s))
                await self._take_offers()
            elif self._another_serves() and not await self._keeps_requests(self.unready):
                return Loss("report", self.unready, clock.monotonic() - lost_for_s)

    def with_onset(self, loss: Loss) -> Loss:
        """A request that came after the worker had become unready, as in a shutdown, has not caused its loss."""
        certain_since = loss.since if loss.certain_since is None else loss.certain_since
        if not self._says_unready or self._unready_since >= certain_since:
            return loss
        return msgspec.structs.replace(loss, certain_since=self._unready_since)

    def _note_pause(self) -> None:
        """It takes seconds to confirm a pause, and much less to find another reason why a worker is unready."""
        is_ending = bool(self._worker.lifecycle.ending)
        has_other_reason = self.lacks_replica or is_ending or (bool(self.unready) and self.paused_since is None)
        if self.channel is not None:
            self.channel.may_be_paused = self._says_unready and not has_other_reason

    def _another_serves(self) -> bool:
        """The other may also be a worker group of the frontend's own."""
        drainer = self._drainer()
        loads = () if drainer is None else drainer.groups.router.groups.values()
        others = (load.lifecycle for load in loads if load.lifecycle.known is not self._worker)
        return any(not other.suspicions and other.known.worker_type != "prefill" for other in others)

    async def _take_offers(self) -> None:
        lifecycle, drainer = self._worker.lifecycle, self._drainer()
        if lifecycle.sibling is not None and drainer is not None:
            await self._poll_sibling_report()
            await drainer.take_offers(lifecycle, self.unready)

    async def _keeps_requests(self, cause: str) -> bool:
        lifecycle = self._worker.lifecycle
        if lifecycle.sibling is not None:  # the last report may be from before a lender's failure
            await self._poll_sibling_report()
            self._note_requests(lifecycle, lifecycle.sibling)  # time runs out even if that poll has failed
        drainer = self._drainer()
        return drainer is not None and await drainer.spare_requests(lifecycle, cause)

    async def _ask(self) -> _Reply:
        """Only SGLang's own response passes, which also shows the worker's model and weights.

        Raises _OwnTroubleError.
        """
        url = self.http.url
        try:
            status, content = await self._polls.ask(self.http, self._timeout_s)
            if may_be_blocked(status, content):
                if (failure := await health.server_info_failure(self.http, POLL_TIMEOUT_S)) is None:
                    self._note_weights(None)
                    return _Reply()
                status, content = failure, None
        except OSError as error:
            if cause := own_trouble.cause_of(error, url):
                raise _OwnTroubleError(cause, is_refusal=not own_trouble.shortage(error)) from None
            return _Reply(f"{url} does not respond: {type(error).__name__} {error}")
        if status in (401, 403):
            cause = f"{url} refuses the router's API key (status {status}); POST /workers sets another one"
            raise _OwnTroubleError(cause, is_refusal=True)
        if status == 429:
            return _Reply(is_throttled=True)
        if (model := ModelInfo.of(status, content)) is None:
            return _Reply(f"{url} returned status {status}, and not as SGLang does", is_from_proxy=True)
        self._note_weights(model)
        return _Reply(model=model)

    def _note_weights(self, model: ModelInfo | None) -> None:
        """``model``: None if a proxy does not forward ``/model_info``."""
        if (channel := self.channel) is None:
            return
        channel.is_label_polled = model is not None
        if model is not None and self._model_watch.shows_other_weights(model):
            channel.lifecycle.change_weights(model.label(self.facts.info), model.files(self.facts.info))
            self.on_weights_changed()

    def _judge_scheduler(self, channel: WorkerChannel, poll: WorkerPoll, now: float) -> Loss | None:
        """Act on what a poll shows of the worker's scheduler. Returns the loss if the scheduler hangs."""
        if self._stalls.stall is not None:  # it owes a token, even if its requests have left
            poll = poll._replace(requests=max(1, poll.requests))
        loss, silent_requests = self._sparing_quarantine(self.silence.look(poll, now), now)
        if loss is not None:
            certain_since = loss.certain_since if self.paused_since is None else self.paused_since
            return Loss(loss.kind, f"{self.http.url}: {loss.cause}", loss.since, certain_since)
        channel.report_silent(silent_requests)
        self._update_probe(channel)
        return None

    def _sparing_quarantine(self, verdict: Verdict, now: float) -> Verdict:
        """A quarantined request may hang its worker, which notices that at about the same time as the router. A
        failover would hang the next one, so the worker gets --hold-timeout to end the hang itself."""
        quarantined = self._pod_requests.quarantined
        others = {key: seconds for key, seconds in verdict.silent.items() if key.rid not in quarantined}
        moves_quarantined = bool(quarantined) and (verdict.loss is not None or len(others) < len(verdict.silent))
        if not moves_quarantined:
            self._deferred_since = None
            return verdict
        self._deferred_since = self._deferred_since or now
        return Verdict(silent=others) if now - self._deferred_since < self._args.hold_timeout else verdict

    @property
    def _needs_probe(self) -> bool:
        return self.silence.needs_probe or self._stalls.needs_probe

    def _update_probe(self, channel: WorkerChannel) -> None:
        if not self._needs_probe:
            self.stop_probe()
        elif self.probe is None or self.probe.done():
            self.probe = asyncio.ensure_future(self._probe_for_token(channel))

    async def _poll(self, responds: bool) -> WorkerPoll:
        channel = self.channel
        if channel is None:
            return WorkerPoll(requests=0, tokens=0, prompts=0)
        lifecycle = channel.lifecycle
        if responds:
            await self._adapters.poll()
        mine = channel.running
        if responds:
            try:
                asks = _ASK_FOR_SIBLING_REPORT if self.facts.is_kevlar else b""
                _, content = await channel.http.ask(_LOADS_PATH, seconds=self._timeout_s, headers=asks)
                channel.set_loads(content["loads"])
                self._note_sibling_report(lifecycle, content.get(REPORT_FIELD))
                self._worker.corruption = msgspec.convert(content.get(CORRUPTION_FIELD), CorruptionReport | None)
                device = content.get("accelerator") or self.http.host.name
                lifecycle.hardware = lifecycle.hardware or hardware_name(device, channel.server.info)
            except (OSError, LookupError, TypeError, msgspec.ValidationError):
                channel.set_loads([])  # older releases lack this route, or ask the scheduler
        lifecycle.is_kv_full = any(load.token_usage > FULL_KV_SHARE for load in channel.loads)
        channel.report_queues(max(mine, channel.running))
        waiting = sum(load.prefill_backlog for load in channel.loads)
        # A prompt yields a token as soon as it is prefilled, however many are queued behind it. The lengths of other
        # clients' prompts are unknown.
        longest = max(channel.prompt_tokens.values(), default=0)
        if lifecycle.foreign_requests:
            longest = channel.server.info.get("max_req_input_len") or waiting
        prompts = min(max(waiting, sum(channel.prompt_tokens.values())), longest + PREFILL_BATCH_TOKENS)
        return WorkerPoll(
            channel.running - len(channel.paused),
            channel.tokens,
            prompts,
            channel.loads,
            channel.watched(),
            self.passed_probes,
        )

    def _note_sibling_report(self, lifecycle: GroupLifecycle, reported: object) -> None:
        with suppress(msgspec.ValidationError):
            lifecycle.sibling = msgspec.convert(reported, SiblingReport)
            if (channel := self.channel) is not None:
                channel.place = dataclasses.replace(channel.place, host=self._worker.host)
            if (drainer := self._drainer()) is not None:
                self._faults_in(drainer).note(lifecycle.sibling, lifecycle.group, lifecycle.epoch, self._worker.host)
            self._follow_ending(lifecycle, lifecycle.sibling)
            self._note_requests(lifecycle, lifecycle.sibling)

    def _note_requests(self, lifecycle: GroupLifecycle, report: SiblingReport) -> None:
        drainer = self._drainer()
        if drainer is not None and self._pod_requests.is_news(report):
            requests = drainer.dispatcher.requests_on(lifecycle.group, lifecycle.epoch)
            is_healthy = not lifecycle.suspicions
            self._pod_requests.note(report, requests, is_healthy, clock.monotonic())

    async def _poll_sibling_report(self) -> None:
        """For a decision that cannot wait for the next poll."""
        lifecycle = self._worker.lifecycle
        with suppress(OSError):
            _, content = await self.http.ask(_LOADS_PATH, seconds=self._timeout_s, headers=_ASK_FOR_SIBLING_REPORT)
            if isinstance(content, dict):
                self._note_sibling_report(lifecycle, content.get(REPORT_FIELD))

    def _follow_ending(self, lifecycle: GroupLifecycle, report: SiblingReport) -> None:
        """A worker with siblings that is about to exit is not suspect. It hands its requests over."""
        drainer = self._drainer()
        if drainer is None or self.channel is None:
            return
        if self._handover is None:
            self._handover = WorkerHandover(lifecycle, self.http, drainer, self._poll_sibling_report)
            self.channel.handover = self._handover
            self.http.outlives_name = True
        ending = f"{self.http.url} is shutting down" if report.is_leaving else self._why_nameless()
        if ending != lifecycle.ending:
            lifecycle.ending = ending
            self.on_changed()
            if drainer.is_due(lifecycle):
                self._handover.begin()

    async def _probe_for_token(self, channel: WorkerChannel) -> None:
        # If a proxy throttles the probe, only a silent stream shows a hang. Other responses are silent anyway.
        has_streams = any(request.is_streamed for request in channel.watched().values())
        passing = (200,) if has_streams else (200, 429)
        with channel.probing():
            if channel.loads:
                has_passed = await health.generates_tokens(self.http, self.facts, passing)
            else:  # nothing would show that the probe is only queued
                has_passed = await health.is_healthy(self.http, passing)
        if has_passed:
            self.passed_probes += 1

    def close(self) -> None:
        self.stop_probe()
        if self._confirming is not None:
            self._confirming.cancel()
        self._polls.close()
        if self._handover is not None:
            self._handover.close()

    def stop_probe(self) -> None:
        if self.probe is not None:
            self.probe.cancel()
            self.probe = None

    async def _explain_readiness(self, status: int) -> None:
        """Detect a pause, or a graceful shutdown, in which SGLang waits to become idle but still accepts new requests.

        ``status``: of ``/ready``. SGLang also reports itself unready after a single failed health check, and only
        another health check clears that.
        """
        lifecycle = self._worker.lifecycle
        if status == 503 and self.facts.is_kevlar and not lifecycle.ending:
            await self._poll_sibling_report()
        if lifecycle.sibling is not None and lifecycle.sibling.is_leaving:
            self.unready = ""
            return
        if status == 503 and self.paused_since is None and await health.is_paused(self.http):
            self.paused_since, self.unready = clock.monotonic(), f"{self.http.url} is paused"
        if status != 503 or await health.is_healthy(self.http):
            self.paused_since, self.unready, self._says_unready = None, "", False
        elif self.paused_since is None:
            self.unready = f"{self.http.url} is warming up, is shutting down, or fails its health check"
