"""Failure detection for one epoch of a group: judges the observations of its processes.

A false alarm kills a healthy group. So only *watched* time counts: if the frontend itself did not run (a starved
machine, a blocked loop, a suspended host), the interval between two observations counts as ``MAX_TICK_S`` at most.
Nothing here reads a clock.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Iterable, Mapping, Sequence

import msgspec

from sglang_kevlar.core.activity_log import ActivityLog
from sglang_kevlar.core.causes import Suspicion, Symptom
from sglang_kevlar.core.evidence import FailureFacts, site_of
from sglang_kevlar.core.group_messages import REPORT_INTERVAL_S, LossKind
from sglang_kevlar.core.heartbeat import CpuTime, Heartbeat, Observation, Phase
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.stall import MIN_STALL_S, QuietTime, Stall, stall_limit_s

#: seconds between two observations while a group is suspect; the monitor tries to keep to this
SUSPECT_POLL_INTERVAL_S = 0.05
#: seconds between two observations while no group is suspect.
#: That halves the cost, and finds a stopped process 25 ms later on average.
HEALTHY_POLL_INTERVAL_S = 2 * SUSPECT_POLL_INTERVAL_S
#: how many seconds the interval between two observations of a group counts at most
MAX_TICK_S = HEALTHY_POLL_INTERVAL_S
#: A supervisor that has been silent for so many watched seconds makes its group suspect, but not lost:
#: the group serves without it.
REPORT_TIMEOUT_S = 10 * REPORT_INTERVAL_S
#: A supervisor whose group does not serve hangs when it has been silent for so many watched seconds. It may wait for 20
#: of them until the processes of a dead epoch have ended.
SUPERVISOR_TIMEOUT_S = 60.0
#: While a process runs or waits for a CPU, its phase ages this much more slowly.
#: So its deadline is four times as long at most.
BUSY_DEADLINE_FACTOR = 4.0
#: A process is busy when it uses at least this share of a CPU. Its idle threads together need less.
PROGRESS_SHARE = 0.05
#: It is also busy when one thread waits for a CPU for this share of the time. The sum over all threads proves nothing:
#: each Gloo communicator has a thread that wakes 100 times a second, and on a loaded host waits briefly each time.
STARVED_SHARE = 0.25
#: A process is *held up* when it is stopped much of the time but not for good: by a debugger, or by a CPU limiter that
#: stops and continues it. It is slow, and has not crashed. So its requests migrate, and the deadlines of its epoch are
#: extended by this many seconds.
HELD_UP_EXTENSION_S = 240.0
#: Seconds of stopped time that are counted beyond ``stop_grace``. They decay at half speed when the process runs again,
#: so that a group under a CPU limiter does not get its requests back at once.
HELD_UP_HYSTERESIS_S = 1.0
#: While a process of the launch compiles a kernel, deadlines are longer by at most this, which is the default of
#: SGLang's own watchdog. Any rank may be waiting for that compiler's file lock.
COMPILE_TIME_S = 300.0
#: seconds after which a phase counts as long, unless a quarter of its deadline is less
LONG_PHASE_S = 1.0
#: seconds between two samples of the CPU time of a process that is in a long phase
CPU_SAMPLE_INTERVAL_S = 0.5
#: A scheduler that stalls on new requests got them at most this long before, or during its last long step.
INTAKE_S = 2.0
#: A pass that waits for a compiler has stalled only after these seconds: another replica may need the same kernel.
COMPILE_STALL_S = 30.0
#: the multiple of a pass's usual time that a wait for the GPU gets besides --hang-timeout
DEVICE_DEADLINE_FACTOR = 10.0

SUPERVISOR = "supervisor"
_BUSY = (Phase.FORWARD, Phase.CONTROL)
#: the phases that end within a second, whatever the model and the batch
_BRIEF = (Phase.IDLE, Phase.DETOKENIZE, Phase.LISTENING)


class Loss(msgspec.Struct, frozen=True):
    kind: LossKind
    cause: str
    #: when the earliest evidence was seen, in monotonic seconds
    since: float
    #: when the failure had certainly begun, if that is later: it may have begun at any time between two polls
    certain_since: float | None = None
    facts: FailureFacts = FailureFacts()


def _was_busy(before: CpuTime, after: CpuTime, interval_s: float) -> bool:
    return after.run - before.run >= PROGRESS_SHARE * interval_s or any(
        wait - before.waits.get(thread, 0.0) >= STARVED_SHARE * interval_s for thread, wait in after.waits.items()
    )


class PhaseWatch:
    """How long a process has been observed in one phase of one step, or in one iteration of an idle loop."""

    def __init__(self, beat: Heartbeat, cpu: CpuTime | None) -> None:
        self._began = beat.phase, beat.since_ns, beat.steps
        #: seconds that we watched
        self.watched = 0.0
        #: seconds in which its epoch was held up, and which do not count as watched
        self.held_up = 0.0
        #: seconds in which a compiler ran, and which do not count as watched
        self.compiled = 0.0
        #: watched seconds since the ranks began to do nothing but wait for their GPUs
        self.on_device = 0.0
        #: seconds for which a compiler may have held up the pass, and the watched seconds that this excuses
        self.behind_compiler = self.excused = 0.0
        #: the last sample, the age at that time, and the watched seconds since
        self._sample = cpu
        self._age_at_sample = 0.0
        self._since_sample = 0.0
        self._busy = False

    @property
    def age(self) -> float:
        """The watched seconds, of which the busy ones count less. A process is presumed busy until the next sample if
        it was busy before the last one."""
        return self._age_at_sample + self._since_sample / (BUSY_DEADLINE_FACTOR if self._busy else 1)

    def same_phase(self, beat: Heartbeat) -> bool:
        return self._began == (beat.phase, beat.since_ns, beat.steps)

    def advance(self, tick: float, cpu: CpuTime | None) -> None:
        self.watched += tick
        self._since_sample += tick
        if cpu is None:
            return
        # CPU time is compared with watched seconds, too: while the whole machine paused, no process got any CPU.
        if self._sample is not None and self._since_sample > 0:
            self._busy = _was_busy(self._sample, cpu, self._since_sample)
        self._sample, self._age_at_sample, self._since_sample = cpu, self.age, 0.0


def deadline(beat: Heartbeat, args: FailoverSettings) -> float | None:
    """Seconds that the phase of a process may last, or that one iteration of an idle loop may take.

    None for phases without a deadline. The supervisor enforces the startup timeout.
    """
    if beat.phase is Phase.FORWARD:
        return args.hang_timeout + args.hang_per_ktoken * beat.tokens / 1000
    if beat.phase in _BRIEF:
        return args.hang_timeout
    if beat.phase is Phase.CONTROL:
        # The request itself fails at control_timeout and tells its client. The group is killed only well after that.
        return 2 * args.control_timeout
    return None


def is_in_long_phase(beat: Heartbeat, args: FailoverSettings, now: float) -> bool:
    """Whether a process has been in its phase so long that it may hang, and that others may wait for it."""
    limit = deadline(beat, args)
    return limit is not None and now - beat.since_ns / 1e9 > min(LONG_PHASE_S, limit / 4)


def nears_deadline(beat: Heartbeat, args: FailoverSettings, now: float) -> bool:
    """Whether a process has used up half of the time for its phase."""
    limit = deadline(beat, args)
    return limit is not None and now - beat.since_ns / 1e9 > limit / 2


def may_wait_for_compiler(beat: Heartbeat, args: FailoverSettings, now: float) -> bool:
    """Whether a phase is so late that `Observation.compiling` will matter: it is halfway to a stall or its deadline."""
    nears_stall = now - beat.since_ns / 1e9 > _stall_limit_s(beat) / 2
    return (nears_stall and beat.phase in _BUSY) or nears_deadline(beat, args, now)


def _stall_limit_s(beat: Heartbeat) -> float:
    """Of a busy rank."""
    return math.inf if beat.phase is Phase.CONTROL else stall_limit_s(beat.expected_s or beat.usual_s)


def _subject(late: str, obs: Observation) -> str:
    """How to name a process that is late. Ranks wait for each other, so a heartbeat does not tell which one hangs."""
    is_one_of_several = site_of(late) == "rank" and sum(site_of(name) == "rank" for name in obs.beats) > 1
    return "a rank" if is_one_of_several else late


class EpochWatch:
    """All evidence about one epoch of a group. ``suspicions`` names what looks wrong but does not prove a loss yet."""

    def __init__(self, args: FailoverSettings, now: float, max_tick: float = MAX_TICK_S) -> None:
        """``max_tick``: how many seconds the interval between two observations counts at most."""
        self._args = args
        self._at = now
        self._max_tick = max_tick
        self._silence = 0.0
        self._busy_elsewhere = False
        self._suspicions_elsewhere: Sequence[Suspicion] = ()
        #: by name: when the process was first seen stopped, the watched seconds since, and `Observation.runs`
        self._stopped: dict[str, tuple[float, float, int]] = {}
        #: by name: seconds for which the process was stopped, minus half of those in which it ran
        self._stopped_s: dict[str, float] = {}
        self._held_up: set[str] = set()
        self._phases: dict[str, PhaseWatch] = {}
        #: times of errors, each with the fingerprint of its request
        self._errors: deque[tuple[float, frozenset[Hashable]]] = deque(maxlen=max(1, args.error_budget))
        self.suspicions: tuple[Suspicion, ...] = ()
        #: those of ``suspicions``; `adopt` sets both
        self.symptoms: frozenset[Symptom] = frozenset()
        #: None unless the group has stalled. Of a group on another host, only the ``symptoms`` tell that.
        self.stall: Stall | None = None
        self.quiet = QuietTime()
        #: the watched seconds of the busy ranks' current step, and of the one before
        self._step_s = self._last_step_s = 0.0
        self.activity = ActivityLog()

    def on_report(self, busy_elsewhere: bool = False, suspicions_elsewhere: Sequence[Suspicion] = ()) -> None:
        """The supervisor has reported. ``busy_elsewhere``: ranks of the group on other hosts are in a long step.
        ``suspicions_elsewhere``: what may be wrong with them."""
        self._silence = 0.0
        self._busy_elsewhere = busy_elsewhere
        self._suspicions_elsewhere = suspicions_elsewhere

    def adopt(self, suspicions: Iterable[Suspicion]) -> None:
        """Replace the suspicions, for example with those of the host that observes the group's processes."""
        self.suspicions = tuple(dict.fromkeys(suspicions))
        self.symptoms = frozenset(each.symptom for each in self.suspicions if each.symptom is not None)

    @property
    def held_up(self) -> list[Suspicion]:
        """A suspicion for each process of this host that is held up."""
        return [Symptom.HELD_UP.of(name) for name in sorted(self._held_up)]

    def on_internal_error(self, now: float, fingerprint: frozenset[Hashable] = frozenset()) -> Loss | None:
        """Count a request that this group failed with an internal error, and that another group served.

        A faulty group fails requests that have nothing in common. So requests whose fingerprints intersect, for example
        in their call or their prompt, count once. Returns a loss if too many came within the window.
        """
        if any(now - at <= self._args.error_window and fingerprint & other for at, other in self._errors):
            return None
        self._errors.append((now, fingerprint))
        first = self._errors[0][0]
        if len(self._errors) < self._args.error_budget or now - first > self._args.error_window:
            return None
        failed = f"failed {len(self._errors)} requests in {now - first:.1f} s that other groups answered"
        return Loss("errors", failed, first)

    def silent_for(self, now: float) -> float:
        """How many seconds we watched since the supervisor's last report."""
        self._watched_until(now)
        return self._silence

    def _watched_until(self, now: float) -> float:
        """How many seconds the time since the last call counts."""
        tick = min(max(now - self._at, 0.0), self._max_tick)
        self._at = max(now, self._at)
        self._silence += tick
        return tick

    def observe(self, obs: Observation, now: float) -> Loss | None:
        self.activity.record(now, obs)
        tick = self._watched_until(now)
        suspicions: list[Suspicion] = []
        if self._silence > REPORT_TIMEOUT_S:
            suspicions.append(Suspicion("supervisor silent"))
        loss = self._observe_stopped(obs, tick, now, suspicions)
        self._observe_held_up(obs.stopped | obs.traced, tick)
        suspicions += [*self.held_up, *self._suspicions_elsewhere]
        is_held_up = any(each.symptom is Symptom.HELD_UP for each in suspicions)
        hang = self._observe_phases(obs, is_held_up, tick, now, suspicions)
        busy = {name: beat for name, beat in obs.beats.items() if beat.phase in _BUSY}
        hung_device = None
        if is_held_up:
            self.stall = None
        else:
            self._observe_progress(obs, busy, tick, now, suspicions)
            hung_device = self._observe_device_waits(busy, tick, now)
        self.adopt(suspicions)
        return loss or hang or hung_device

    def _observe_stopped(self, obs: Observation, tick: float, now: float, suspicions: list[Suspicion]) -> Loss | None:
        loss = None
        seen: dict[str, tuple[float, float, int]] = {}
        for name in sorted(obs.stopped):
            runs = obs.runs.get(name, 0)
            since, watched, before = self._stopped.get(name, (now, -tick, runs))
            if runs != before:  # it ran between two observations, so this is another stop
                since, watched = now, -tick
            seen[name] = (since, watched + tick, runs)
            suspicions.append(Suspicion(f"{name} stopped"))
            # A group serves without its supervisor, and needs it only to restart. So a stopped supervisor is no loss.
            if watched + tick > self._args.stop_grace and name != SUPERVISOR:
                cause = f"{name} stopped (state T) for {now - since:.2f} s"
                loss = loss or Loss("stopped", cause, since, facts=FailureFacts(site_of(name)))
        self._stopped = seen
        return loss

    def _observe_held_up(self, kept: frozenset[str], tick: float) -> None:
        for name in (kept | self._stopped_s.keys()) - {SUPERVISOR}:
            if name in kept:
                # The first observation proves no duration yet.
                total = min(self._stopped_s.get(name, -tick) + tick, self._args.stop_grace + HELD_UP_HYSTERESIS_S)
            else:
                total = self._stopped_s[name] - tick / 2
            if name in kept or total > 0:
                self._stopped_s[name] = total
            else:
                del self._stopped_s[name]
                self._held_up.discard(name)
            if total > self._args.stop_grace:
                self._held_up.add(name)

    def _observe_phases(
        self, obs: Observation, is_held_up: bool, tick: float, now: float, suspicions: list[Suspicion]
    ) -> Loss | None:
        loss = None
        # The loops of all ranks step together, so an idle rank may be waiting for a busy one.
        busy = self._busy_elsewhere or any(beat.phase in _BUSY for beat in obs.beats.values())
        for name, beat in obs.beats.items():
            watch = self._phases.get(name)
            if watch is None or not watch.same_phase(beat):
                self._phases[name] = PhaseWatch(beat, obs.cpu.get(name))
                continue
            limit = deadline(beat, self._args)
            if limit is None or (busy and beat.phase is Phase.IDLE):
                continue
            if is_held_up and watch.held_up < HELD_UP_EXTENSION_S:
                watch.held_up += tick
                continue
            if obs.compiling and watch.compiled < COMPILE_TIME_S and nears_deadline(beat, self._args, now):
                watch.compiled += tick
                suspicions.append(
                    Suspicion(f"{_subject(name, obs)} may be waiting for a kernel that is being compiled")
                )
                continue
            watch.advance(tick, obs.cpu.get(name))
            if watch.watched > limit:
                what = f"{_subject(name, obs)} in {beat.phase.name} for {watch.watched:.1f} s (limit {limit:.1f} s)"
                suspicions.append(Suspicion(what))
                if watch.age > limit:
                    since = min(max(beat.since_ns / 1e9, 0.0), now - watch.watched)
                    cause, facts = f"{what}, {beat.tokens} tokens", FailureFacts(site_of(name))
                    loss = loss or Loss("hang", cause, since, now - watch.watched, facts)
        return loss

    def _observe_progress(
        self, obs: Observation, busy: Mapping[str, Heartbeat], tick: float, now: float, suspicions: list[Suspicion]
    ) -> None:
        """A stall alone kills nothing: Triton compiles inside the rank's process, which looks the same."""
        step_s = min((self._phases[name].watched for name in busy), default=0.0)
        if step_s < self._step_s:
            self._last_step_s = self._step_s
        self._step_s = step_s
        brief = {name: self._phases[name].watched for name, beat in obs.beats.items() if beat.phase in _BRIEF}
        self.quiet.note(max([step_s, *brief.values()]), now)

        stalled = {name: watched for name, watched in brief.items() if watched > MIN_STALL_S}
        if busy and self._is_step_stalled(busy, obs.compiling, tick):
            stalled |= dict.fromkeys(busy, step_s)
        if not stalled or not self._args.detects_slow_groups:
            self.stall = None
            return
        name = max(stalled, key=stalled.__getitem__)
        scheduling = [beat.is_scheduling for beat in busy.values() if name in busy]
        if self.stall is None:
            since = now - stalled[name]
            intake_since = since - INTAKE_S - self._last_step_s if any(scheduling) else math.inf
            self.stall = Stall(since, since, intake_since, site=site_of(name))
        if site_of(name) == "detokenizer":
            symptom = Symptom.DETOKENIZER_STALLED
        else:
            symptom = Symptom.STALLED_OUTSIDE_PASS if all(scheduling) else Symptom.STALLED
        suspicions.append(symptom.of(_subject(name, obs)))

    def _is_step_stalled(self, busy: Mapping[str, Heartbeat], is_compiling: bool, tick: float) -> bool:
        """Ranks wait for each other, so one with a reason to take longer excuses all."""
        name = max(busy, key=lambda each: _stall_limit_s(busy[each]))
        watch = self._phases[name]
        if is_compiling and not all(beat.waits_for_device for beat in busy.values()):
            watch.behind_compiler += tick
            watch.excused = self._step_s if watch.behind_compiler < COMPILE_STALL_S else 0.0
        return self._step_s - watch.excused > _stall_limit_s(busy[name])

    def _observe_device_waits(self, busy: Mapping[str, Heartbeat], tick: float, now: float) -> Loss | None:
        """A rank that waits for its GPU spins, so it gets a deadline from measured times."""
        if not busy:
            return None
        name = max(busy, key=lambda each: busy[each].usual_s)
        slowest, watch = busy[name], self._phases[name]
        usual_s = slowest.usual_s if all(beat.usual_s for beat in busy.values()) else math.inf
        is_on_device = all(beat.waits_for_device for beat in busy.values())
        watch.on_device = watch.on_device + tick if is_on_device else 0.0
        limit = self._args.hang_timeout + DEVICE_DEADLINE_FACTOR * usual_s
        if watch.on_device <= limit or not self._args.measures_deadlines:
            return None
        subject = name if len(busy) == 1 else "each rank"
        what = f"{subject} has waited for its GPU for {watch.on_device:.1f} s (limit {limit:.1f} s)"
        return Loss("hang", f"{what}, {slowest.tokens} tokens", now - watch.watched)
