"""Takes the fingerprint of an external worker's weights (`core.weights_identity.Probe`), when it joins or changes.

An update without a version changes nothing that a poll shows. So a probe is also renewed after a pause, and at
intervals while the worker generates. Until then the earlier probe stays valid. An idle worker's expired probe is
renewed just before a stream resumes there. A worker that names its files shows each update, so its probe does not
expire, and serves only to compare it with workers that name none.

A probe is a request like any other, and a trainer expects none while it flushes the cache or has released the GPU's
memory. So a worker that may be in a trainer's hands is probed only while clients generate through this router,
and one that can release its memory only while they generate on that very worker. The exception is a worker that was
too slow for its probe as it joined, and has shown no pause or update since.
"""

from __future__ import annotations

import asyncio
import logging
import math
import uuid
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any, NoReturn

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.weights_identity import Match, Probe, WeightsIdentity
from sglang_kevlar.integrity import known_answer
from sglang_kevlar.integrity.comparison import scores_in
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.integrity.scores import MIN_LOGPROB
from sglang_kevlar.router.workers.health import PROBE_RID_PREFIX
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.server_info import ServerFacts
from sglang_kevlar.router.workers.table import ExternalWorker
from sglang_kevlar.router.workers.worker_channel import WorkerChannel

logger = logging.getLogger(__name__)

#: how often a probe asks, so that a difference between workers can be told from one worker's own noise
RUNS = 2
#: A worker that joins waits this long for its probe. After that it serves, and is probed later.
JOIN_TIMEOUT_S = 3.0
#: for a later probe, which may wait behind the requests of clients
TIMEOUT_S = 60.0
#: for the single run before a stream resumes on an idle worker; after that the stream does not wait
RESUME_TIMEOUT_S = 1.0
#: how often to check whether a probe that is due may begin
POLL_INTERVAL_S = 0.25
#: the least time between two later probes of a worker, and between two that no change or pause asks for
MIN_INTERVAL_S = 5.0
RENEWAL_INTERVAL_S = 60.0
#: A worker is not probed any more once so many probes in a row have lost their connection: they may be crashing it.
MAX_BROKEN_PROBES = 2
#: A probe that is aborted or gets a 5xx is tried so many times, with exponential backoff from `MIN_INTERVAL_S`.
MAX_FAILED_PROBES = 6
#: If the probe at a worker's join times out, it is tried so many more times without any client's request.
MAX_IDLE_RETRIES = 3
#: the prompt for a worker without a tokenizer
TOKEN_IDS = list(range(100, 164))


class NotNowError(Exception):
    """The worker is busy or paused, and may answer a later probe."""


class ProbeFailedError(NotNowError):
    """The probe was aborted, as by a pause, or has met an error of the worker or of a proxy."""


class WeightsProbes:
    def __init__(
        self, channels: Callable[[], Iterable[WorkerChannel]], on_change: Callable[[GroupLifecycle], Awaitable[None]]
    ) -> None:
        """
        Args:
            channels: returns those of the workers that are ready.
            on_change: is told of a worker whose probe does not equal its earlier one.
        """
        self._channels = channels
        self._on_change = on_change
        self._before_resume: dict[WorkerChannel, asyncio.Task[None]] = {}
        self._running: dict[ExternalWorker, asyncio.Task[None]] = {}

    async def at_join(self, worker: ExternalWorker, http: WorkerHttp, facts: ServerFacts) -> Probe | None:
        """Probe a worker that is about to join. None: that is not possible, or has to happen later. Raises OSError."""
        worker.probe_due_at = -math.inf
        worker.idle_retries = 0
        if _may_sleep(facts):
            return None
        try:
            probe = await _take(worker, http, facts, JOIN_TIMEOUT_S)
        except ProbeFailedError:
            return None
        except NotNowError:
            worker.idle_retries = MAX_IDLE_RETRIES
            return None
        worker.probe_due_at = math.inf
        return probe

    def on_joined(self, worker: ExternalWorker) -> None:
        """Renew the probes of the others, also of idle ones."""
        worker.probed_at = clock.monotonic()
        for channel in self._channels():
            other = _worker_of(channel)
            is_recent = worker.probed_at - other.probed_at < MIN_INTERVAL_S
            if _may_expire(other.lifecycle) and not is_recent:
                other.probe_due_at = min(other.probe_due_at, other.probed_at + RENEWAL_INTERVAL_S)

    def on_changed(self, worker: ExternalWorker) -> None:
        worker.probe_due_at = -math.inf
        worker.failed_probes = 0
        worker.idle_retries = 0

    async def before_resume(self, channel: WorkerChannel) -> None:
        """Renew the expired probe of an idle worker. The streams of one failover share that."""
        task = self._before_resume.get(channel)
        if task is None and _is_old(channel) and not channel.generates and _is_awake(channel):
            task = self._before_resume[channel] = asyncio.get_running_loop().create_task(self._probe_once(channel))
        if task is not None:
            await asyncio.shield(task)

    async def _probe_once(self, channel: WorkerChannel) -> None:
        worker, began_at = _worker_of(channel), clock.monotonic()
        try:
            with suppress(NotNowError, OSError), channel.probing():
                probe = await _take(worker, channel.http, channel.server, RESUME_TIMEOUT_S, count=1)
                if probe is not None and _is_current(channel, began_at):
                    worker.probed_at = began_at
                    if await self._record(channel.lifecycle, probe):
                        self.on_changed(worker)  # one run does not show the worker's noise
        finally:
            del self._before_resume[channel]

    async def run(self) -> NoReturn:
        try:
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                self._begin_due_probes()
        finally:
            for task in (*self._running.values(), *self._before_resume.values()):
                task.cancel()

    def _begin_due_probes(self) -> None:
        channels = [*self._channels()]
        workers = {_worker_of(channel): channel for channel in channels}
        for worker, channel in workers.items():
            if channel.may_be_paused:
                worker.paused_at = clock.monotonic()
                self.on_changed(worker)
        has_traffic = any(channel.generates for channel in channels)
        for worker, channel in workers.items():
            is_due = worker.probe_due_at <= clock.monotonic() or (len(workers) > 1 and _is_expired(channel))
            may_begin = worker not in self._running and channel.lifecycle.serves and _is_awake(channel)
            if is_due and may_begin and (has_traffic or _may_retry_idle(worker)):
                worker.idle_retries = max(0, worker.idle_retries - 1)
                self._running[worker] = asyncio.get_running_loop().create_task(self._probe(worker, channel))

    async def _probe(self, worker: ExternalWorker, channel: WorkerChannel) -> None:
        began_at = worker.probed_at = clock.monotonic()
        try:
            with suppress(NotNowError, OSError), channel.probing():
                probe = await _take(worker, channel.http, channel.server, TIMEOUT_S, lambda: _is_awake(channel))
                if _is_current(channel, began_at):
                    worker.probe_due_at = math.inf
                    worker.idle_retries = 0
                    await self._record(channel.lifecycle, probe)
            await asyncio.sleep(MIN_INTERVAL_S)
        finally:
            del self._running[worker]

    async def _record(self, lifecycle: GroupLifecycle, probe: Probe | None) -> bool:
        """Returns whether the probe shows an update that no poll has shown."""
        relies_on_probe = _may_expire(lifecycle)
        if relies_on_probe:
            if lifecycle.identity.compare(WeightsIdentity(probe=probe)) is Match.EQUAL:
                return False
            lifecycle.change_weights(lifecycle.identity.label)
        lifecycle.identity = replace(lifecycle.identity, probe=probe)
        if relies_on_probe:
            await self._on_change(lifecycle)
        return relies_on_probe


def _worker_of(channel: WorkerChannel) -> ExternalWorker:
    worker = channel.lifecycle.known
    assert isinstance(worker, ExternalWorker)
    return worker


def _may_sleep(facts: ServerFacts) -> bool:
    return bool(facts.info.get("enable_memory_saver"))


def _is_awake(channel: WorkerChannel) -> bool:
    """No poll shows that a worker has released its memory, and a client's request may only wait there in a pause."""
    return not channel.may_be_paused and (channel.generates or not _may_sleep(channel.server))


def _may_retry_idle(worker: ExternalWorker) -> bool:
    """Not right after the join: a probe also times out in a pause, which only the next polls show."""
    return worker.idle_retries > 0 and clock.monotonic() - worker.probed_at >= MIN_INTERVAL_S


def _may_expire(lifecycle: GroupLifecycle) -> bool:
    """Whether the worker has a probe, and only another one would show that its weights have changed."""
    return lifecycle.identity.probe is not None and lifecycle.identity.files is None


def _is_old(channel: WorkerChannel) -> bool:
    worker = _worker_of(channel)
    is_old = clock.monotonic() - worker.probed_at >= RENEWAL_INTERVAL_S
    return is_old and _may_expire(channel.lifecycle) and not worker.failed_probes


def _is_expired(channel: WorkerChannel) -> bool:
    """Only while clients generate on the worker: a probe would make a trainer's flush of an idle one fail."""
    return channel.generates and _is_old(channel)


def _is_current(channel: WorkerChannel, began_at: float) -> bool:
    """Whether no update, pause or loss of the worker has overtaken a probe."""
    is_overtaken = channel.lifecycle.has_changed_weights_since(began_at) or _worker_of(channel).paused_at > began_at
    return channel.lifecycle.is_ready and not is_overtaken


async def _take(
    worker: ExternalWorker,
    http: WorkerHttp,
    facts: ServerFacts,
    timeout_s: float,
    is_awake: Callable[[], bool] = lambda: True,
    count: int = RUNS,
) -> Probe | None:
    """None if the worker cannot be probed. ``is_awake`` is asked before each run. Raises NotNowError, OSError."""
    generates_alone = not (facts.worker_type or facts.info.get("is_embedding") or facts.info.get("dllm_algorithm"))
    if not generates_alone or worker.broken_probes >= MAX_BROKEN_PROBES:
        return None
    runs: list[tuple[float, ...]] = []
    try:
        async with asyncio.timeout(timeout_s):
            for _ in range(count):
                if not is_awake():
                    raise NotNowError
                runs.append(await _ask(http, facts, timeout_s))
    except ProbeFailedError as why:
        _back_off(worker, why)
        raise
    except TimeoutError:
        raise NotNowError from None
    except OSError:
        worker.broken_probes += 1
        if worker.broken_probes == MAX_BROKEN_PROBES:
            logger.warning("Probes of the weights of %s keep losing their connection, so it gets no more", http.url)
        raise
    except InconclusiveError as why:
        logger.info("The weights of %s cannot be probed, so a failover from or to it is marked: %s", http.url, why)
        return None
    worker.broken_probes = worker.failed_probes = 0
    return Probe(tuple(runs)) if len(set(map(len, runs))) == 1 else None


def _back_off(worker: ExternalWorker, why: ProbeFailedError) -> None:
    """The failure says nothing about the weights, so an earlier probe of them stays valid."""
    worker.failed_probes += 1
    if worker.failed_probes < MAX_FAILED_PROBES:
        worker.probe_due_at = clock.monotonic() + MIN_INTERVAL_S * 2 ** (worker.failed_probes - 1)
    else:
        worker.probe_due_at = math.inf
        logger.info("Probes of the weights of %s keep failing, so they pause until it changes: %s", worker.url, why)


def _is_aborted(response: Any) -> bool:
    with suppress(LookupError, TypeError):
        return bool(response["meta_info"]["finish_reason"]["type"] == "abort")
    return False


async def _ask(http: WorkerHttp, facts: ServerFacts, timeout_s: float) -> tuple[float, ...]:
    """Raises OSError, NotNowError, InconclusiveError."""
    body: dict[str, Any] = {
        "rid": f"{PROBE_RID_PREFIX}{uuid.uuid4().hex}",
        "sampling_params": {"max_new_tokens": 1, "temperature": 0},
        "return_logprob": True,
        "logprob_start_len": 0,  # which bypasses the prefix cache
        "log_metrics": False,
    }
    body |= {"input_ids": TOKEN_IDS} if facts.info.get("skip_tokenizer_init") else {"text": known_answer.PROMPT}
    status, response = await http.ask("/generate", body=body, seconds=timeout_s)
    if status in (429, 503):
        raise NotNowError
    if status >= 500 or _is_aborted(response):
        raise ProbeFailedError("it was aborted" if status == 200 else f"it got status {status}")
    if status != 200:
        raise InconclusiveError(f"it refuses the probe with status {status}")
    scores = scores_in(response)
    if not scores.is_finite:
        raise InconclusiveError("its logprobs are not numbers")
    return tuple(min(0.0, max(logprob, MIN_LOGPROB)) for logprob in scores.prompt)
