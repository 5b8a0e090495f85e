"""A rank's part in a reset (`rank_reuse.reset_method`): it leaves its loop, and constructs its scheduler again.

Requests return from the journal, and their KV from the store. If the rank has any doubt, it tells the supervisor why,
and its exception takes the course that it would take without this plugin.
"""

from __future__ import annotations

import gc
import hashlib
import logging
import math
import signal
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from types import FrameType
from typing import TYPE_CHECKING, Any

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.causes import ErrorKind, is_gpu_error, is_out_of_memory, kind_of_error
from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.feature_switches import DISTRUSTED
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.recovery import RESET, Obstacle
from sglang_kevlar.rank_reuse.canary import Canary
from sglang_kevlar.rank_reuse.canary_recorder import CanaryRecorder
from sglang_kevlar.rank_reuse.memory_watch import MemoryWatch
from sglang_kevlar.rank_reuse.reset_method import STOP_LOOPS, RankReport
from sglang_kevlar.runtime.bootstrap import Incarnation, describe
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter.reset import KeptParts, is_in_layers, is_in_lora, leaves_unknown_state
from sglang_kevlar.worker.collectives import gather_from_ranks
from sglang_kevlar.worker.interfaces import Check, CheckSteps, Crash, RankPlugin
from sglang_kevlar.worker.messages import WEIGHT_WRITERS, SwitchFeaturesReq
from sglang_kevlar.worker.poison_bisect import forget_requests
from sglang_kevlar.worker.self_check import can_check
from sglang_kevlar.worker.trace import Frame, Trace
from sglang_kevlar.worker.weights_id import loaded_weights_id

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs

logger = logging.getLogger(__name__)

#: how much device memory all resets of a rank may leak; the failed pass may have allocated a kernel's workspace
MAX_DEVICE_GROWTH_BYTES = 512 << 20
_MAX_KNOWN_FAULTS = 64


class StopLoopsReq:
    """The first rank broadcasts this, so that all ranks leave their loops in the same step."""


class LoopStopped(BaseException):
    """It is no `Exception`, because no request and no feature is to blame."""


class ResetFailedError(Exception):
    """The reset is done, and its result is not trusted."""


class ResetPlugin(RankPlugin):
    """Belongs to the process, and joins each of its epochs."""

    _incarnation: Incarnation

    def __init__(self, rank: int) -> None:
        self._rank = rank
        #: the faults with which a request has crashed this process while it was not worn
        self._known_faults: deque[tuple[type, Frame]] = deque(maxlen=_MAX_KNOWN_FAULTS)
        self._is_asked = False
        self.forget_scheduler()
        signal.signal(STOP_LOOPS, self._on_signal)

    def forget_scheduler(self) -> None:
        """The next epoch has a new scheduler."""
        self._scheduler: Any = None
        #: the epoch's other plugins, which hold the scheduler too
        self._others: Sequence[RankPlugin] = ()
        self._kept = KeptParts()
        #: None if the model cannot run one
        self._canary: Canary | None = None
        self._recorder: CanaryRecorder | None = None
        self._memory = MemoryWatch(self._allocated_bytes)
        #: set by a message that rules out any reset of this scheduler, such as one that starts a profile
        self._lasting_doubt: Obstacle | None = None
        self._worn_until = -math.inf

    # --- an epoch begins

    def join(self, incarnation: Incarnation, others: Sequence[RankPlugin]) -> None:
        self._incarnation = incarnation
        self._others = others
        self._is_reset = self._scheduler is not None
        self._is_serving = False
        self._is_asked = False
        #: whether the loop has ended, and the rank is to wait for a reset
        self.is_due = False
        #: how many messages the scheduler has received; all ranks get the same ones
        self._messages = 0
        self._crash: Crash | None = None
        self._report = RankReport()
        #: whether this step's messages change what a reset keeps, and are not handled yet
        self._is_changing = False

    def around_init(self, server_args: ServerArgs) -> AbstractContextManager[None]:
        if not self._is_reset:
            return self._kept.first_construction()
        forget_requests(self._scheduler)
        if self._recorder is not None:
            self._recorder.forget_requests()
        return self._kept.next_construction(self._scheduler)

    def start(self, scheduler: Scheduler) -> bool:
        self._scheduler = scheduler
        self._kept_changes = tuple(kind for plugin in self._others for kind in plugin.reported_after_reset())
        if not self._is_reset and can_check(scheduler):
            incarnation = self._incarnation
            key = loaded_weights_id.value and f"{loaded_weights_id.value} in plan {incarnation.plan.revision}"
            self._canary = Canary(scheduler, incarnation.paths.canary(incarnation.group, self._rank), key)
            writers = (*WEIGHT_WRITERS, *(kind for plugin in self._others for kind in plugin.changes_model))
            self._recorder = CanaryRecorder(scheduler, self._canary, writers)
            if not all(gather_from_ranks(bool(self._canary.references))):
                self._canary.forget()
                scheduler.check_again(RESET)
        return True

    def self_checks(self) -> Mapping[str, Check]:
        return {} if self._canary is None else {RESET: self._canary.record}

    def readiness_check(self) -> Check | None:
        return self._verify_reset if self._is_reset else None

    def _verify_reset(self) -> CheckSteps:
        assert self._canary is not None
        gc.unfreeze()  # SGLang freezes an idle heap, and with it the last epoch's objects and their tensors
        gc.collect()
        gc.freeze()
        if (leaked := self._memory.count_reset()) > MAX_DEVICE_GROWTH_BYTES:
            self._fail(Obstacle("device_memory", f"the rank's resets have leaked {leaked >> 20} MiB"))
        if mismatch := (yield from self._canary.compare()):
            self._fail(Obstacle("canary", mismatch))

    def _fail(self, doubt: Obstacle) -> None:
        self._send(RankReport(doubt=doubt))
        raise ResetFailedError(doubt.text)

    def _allocated_bytes(self) -> int:
        return 0 if self._scheduler.device == "cpu" else int(self._scheduler.device_module.memory_allocated())

    def add_init_info(self, info: InitInfo) -> None:
        self._is_serving = True
        self._memory.sample(self._scheduler.forward_ct)
        if self._is_reset:
            self._worn_until = clock.monotonic() + self._incarnation.worn_s

    # --- while it serves

    def _on_signal(self, _: int, frame: FrameType | None) -> None:
        self._is_asked = True
        if self._scheduler is not None:
            self._scheduler.is_quiet = False

    @property
    def _active_recorder(self) -> CanaryRecorder | None:
        """None during the self-check and the search for a poison request, and if the self-check has not passed."""
        has_proof = self._canary is not None and self._canary.noise is not None
        return self._recorder if has_proof and self._is_serving and self._scheduler.trial is None else None

    def has_pending_work(self) -> bool:
        return self._is_asked or (self._recorder is not None and self._recorder.is_recording)

    def defer_messages(self, messages: list[Any]) -> tuple[list[Any], list[Any]]:
        return (messages, []) if self._recorder is None else self._recorder.defer_messages(messages)

    def own_messages(self) -> list[Any]:
        if not self._is_asked:
            return []
        self._is_asked = False
        if (doubt := self._doubt_about_process()) is not None:
            self._send(RankReport(doubt=doubt))
            return []
        return [StopLoopsReq()]

    def before_messages(self, messages: list[Any]) -> None:
        self._messages += len(messages)
        if any(isinstance(message, StopLoopsReq) for message in messages):
            raise LoopStopped  # so the others have no effect
        if (recorder := self._active_recorder) is not None:
            recorder.before_messages(messages)
        for message in messages:
            if isinstance(message, self._kept_changes):
                self._is_changing = True
            elif leaves_unknown_state(message):
                self._lasting_doubt = Obstacle("changed_state", f"the ranks have handled a {type(message).__name__}")
            elif isinstance(message, SwitchFeaturesReq) and message.switches.get(RESET) == DISTRUSTED:
                self._lasting_doubt = Obstacle("corruption", DISTRUSTED.reason)

    def after_messages(self) -> None:
        scheduler = self._scheduler
        if scheduler.trial is not None or not self._is_serving:
            return
        self._is_changing = False
        if scheduler.last_batch is None or scheduler.last_batch.forward_mode.is_extend():
            self._memory.sample(scheduler.forward_ct)
        if (recorder := self._active_recorder) is not None:
            recorder.after_messages(may_begin=contract.holds(RESET) and self._lasting_doubt is None)

    # --- it ends

    def may_blame_request(self, trace: Trace) -> bool:
        """In a worn process, only a fault counts that the process has also had before."""
        fault = trace.kind, trace.frames[-1]
        if clock.monotonic() < self._worn_until:
            return fault in self._known_faults
        if not is_out_of_memory(trace.text):  # a leak would raise that anywhere
            self._known_faults.append(fault)
        return True

    def after_crash(self, crash: Crash) -> None:
        self._crash = crash

    def wrap_loop(self, loop: Callable[[], None]) -> Callable[[], None]:
        def run() -> None:
            try:
                loop()
            except LoopStopped:
                self._await_idle_device(RankReport())
            except Exception as error:
                if not self._is_serving or kind_of_error(describe(error)) is ErrorKind.PEER_LOSS:
                    raise
                crash = self._crash or Crash([Trace.of(error)])
                report = RankReport(describe(error), _doubt_about(crash) or self._doubt_about_process())
                if report.doubt is not None:
                    self._send(report)
                    raise
                logger.exception("Scheduler hit an exception:")
                # Until the device is idle, the traceback has to keep the tensors alive that its kernels use.
                self._await_idle_device(report)

        return run

    def _doubt_about_process(self) -> Obstacle | None:
        if not contract.holds(RESET):
            return Obstacle("feature", f"the feature {RESET} is off")
        if self._canary is None or self._canary.noise is None:
            return Obstacle("canary", "the self-check has recorded no canary")
        if self._is_changing:
            return Obstacle("changed_state", "an admin call was being handled")
        if self._lasting_doubt is None and not self._canary.references:
            return Obstacle("changed_state", "the ranks have not served since their weights or their memory changed")
        return self._lasting_doubt

    def _await_idle_device(self, report: RankReport) -> None:
        """The first report ends the epoch. The wait never ends if a collective lacks a peer."""
        self._report = report
        self._send(report)
        try:
            self._scheduler.device_module.synchronize()
        except Exception as error:
            self._send(RankReport(describe(error), doubt=Obstacle("device", describe(error))))
            raise
        self.is_due = True

    def leave(self) -> None:
        """Close the epoch, and tell the supervisor where the loop has ended."""
        self._scheduler.close_epoch()
        traces = [] if self._crash is None else self._crash.traces
        paths = [(trace.kind.__name__, [(frame.file, frame.line) for frame in trace.frames]) for trace in traces]
        verdict = BlameVerdict.OPEN if self._crash is None else self._crash.verdict
        place = self._scheduler.forward_ct, self._messages, verdict.name, paths
        self._send(msgspec.structs.replace(self._report, place=hashlib.sha256(repr(place).encode()).hexdigest()))

    def _send(self, report: RankReport) -> None:
        self._incarnation.send(msgspec.to_builtins(report))


def _doubt_about(crash: Crash) -> Obstacle | None:
    for trace in crash.traces:
        if is_gpu_error(trace.text) and not is_out_of_memory(trace.text):
            return Obstacle("device", trace.text[:300])
        if is_in_layers([frame.owner for frame in trace.frames]):
            return Obstacle("in_layers", "the exception was raised inside the model's layers")
        if is_in_lora([frame.file for frame in trace.frames]):
            return Obstacle("in_layers", "the exception was raised inside SGLang's LoRA code")
    return Obstacle("feature", "an optional feature has failed") if crash.verdict is BlameVerdict.FEATURE else None
