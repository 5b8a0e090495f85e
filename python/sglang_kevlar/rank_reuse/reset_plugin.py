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
from sglang_kevlar.core.evidence import Verdict
from sglang_kevlar.core.feature_switches import DISTRUSTED
from sglang_kevlar.core.recovery import RESET, Obstacle
from sglang_kevlar.rank_reuse.canary import Canary
from sglang_kevlar.rank_reuse.reset_method import STOP_LOOPS, RankReport
from sglang_kevlar.runtime.bootstrap import Incarnation, describe
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.v1_0.reset import KeptParts, is_in_layers, leaves_unknown_state
from sglang_kevlar.worker.collectives import gather_from_ranks
from sglang_kevlar.worker.interfaces import Check, CheckSteps, Crash, RankPlugin
from sglang_kevlar.worker.messages import SwitchFeaturesReq
from sglang_kevlar.worker.poison_bisect import forget_requests
from sglang_kevlar.worker.self_check import can_check
from sglang_kevlar.worker.trace import Frame, Trace
from sglang_kevlar.worker.weights_id import loaded_weights_id

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs

logger = logging.getLogger(__name__)

#: How much more device memory than at its first start a rank may hold after a reset. Kernels allocate their workspaces
#: on first use.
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
        self._kept = KeptParts()
        #: None if the model cannot run one
        self._canary: Canary | None = None
        #: what the scheduler had allocated when it was first ready
        self._device_bytes: int | None = None
        #: set by a message that rules out any reset of this scheduler, such as a weight update
        self._lasting_doubt: Obstacle | None = None
        self._worn_until = -math.inf

    # --- an epoch begins

    def join(self, incarnation: Incarnation, others: Sequence[RankPlugin]) -> None:
        self._incarnation = incarnation
        self._changes_model = tuple(kind for plugin in others for kind in plugin.changes_model)
        self._is_reset = self._scheduler is not None
        self._is_serving = False
        self._is_asked = False
        #: whether the loop has ended, and the rank is to wait for a reset
        self.is_due = False
        #: how many messages the scheduler has received; all ranks get the same ones
        self._messages = 0
        self._crash: Crash | None = None
        self._report = RankReport()

    def around_init(self, server_args: ServerArgs) -> AbstractContextManager[None]:
        if not self._is_reset:
            return self._kept.first_construction()
        forget_requests(self._scheduler)
        return self._kept.next_construction(self._scheduler)

    def start(self, scheduler: Scheduler) -> bool:
        self._scheduler = scheduler
        if not self._is_reset and can_check(scheduler):
            incarnation = self._incarnation
            key = loaded_weights_id.value and f"{loaded_weights_id.value} in plan {incarnation.plan.revision}"
            self._canary = Canary(scheduler, incarnation.paths.canary(incarnation.group, self._rank), key)
            if any(gather_from_ranks(self._canary.reference is None)):
                scheduler.check_again(RESET)
        return True

    def self_checks(self) -> Mapping[str, Check]:
        return {} if self._canary is None else {RESET: self._canary.record}

    def readiness_check(self) -> Check | None:
        return self._verify_reset if self._is_reset else None

    def _verify_reset(self) -> CheckSteps:
        assert self._canary is not None and self._device_bytes is not None
        gc.unfreeze()  # SGLang freezes an idle heap, and with it the last epoch's objects and their tensors
        gc.collect()
        gc.freeze()
        growth = self._allocated_bytes() - self._device_bytes
        if growth > MAX_DEVICE_GROWTH_BYTES:
            self._fail(Obstacle("device_memory", f"the rank holds {growth >> 20} MiB more than at its first start"))
        if mismatch := (yield from self._canary.compare()):
            self._fail(Obstacle("canary", mismatch))

    def _fail(self, doubt: Obstacle) -> None:
        self._send(RankReport(doubt=doubt))
        raise ResetFailedError(doubt.text)

    def _allocated_bytes(self) -> int:
        return 0 if self._scheduler.device == "cpu" else int(self._scheduler.device_module.memory_allocated())

    def add_init_info(self, info: dict[str, Any]) -> None:
        self._is_serving = True
        if self._is_reset:
            self._worn_until = clock.monotonic() + self._incarnation.worn_s
        else:
            self._device_bytes = self._allocated_bytes()

    # --- while it serves

    def _on_signal(self, _: int, frame: FrameType | None) -> None:
        self._is_asked = True
        if self._scheduler is not None:
            self._scheduler.is_quiet = False

    def has_pending_work(self) -> bool:
        return self._is_asked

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
        for message in messages:
            if leaves_unknown_state(message) or isinstance(message, self._changes_model):
                self._lasting_doubt = Obstacle("changed_state", f"the ranks have handled a {type(message).__name__}")
            elif isinstance(message, SwitchFeaturesReq) and message.switches.get(RESET) == DISTRUSTED:
                self._lasting_doubt = Obstacle("corruption", DISTRUSTED.reason)
            elif isinstance(message, StopLoopsReq):
                raise LoopStopped

    # --- it ends

    def may_convict(self, trace: Trace) -> bool:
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
        if self._canary is None or self._canary.reference is None:
            return Obstacle("canary", "the self-check has recorded no canary")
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
        verdict = Verdict.OPEN if self._crash is None else self._crash.verdict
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
    return Obstacle("feature", "an optional feature has failed") if crash.verdict is Verdict.FEATURE else None
