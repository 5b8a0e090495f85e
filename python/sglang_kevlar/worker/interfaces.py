"""The hooks through which features join a rank's scheduler.

`features.rank` builds the features of an epoch and passes them to `worker.scheduler.KevlarScheduler` as two lists. All
hooks run in the rank's process, on the scheduler's thread, and in list order with connectors first. All ranks of a
worker group have the same lists and call the same hooks in the same step, unless a hook says otherwise.

A hook of the loop costs each step a call, but only in a feature that overrides it (`StepHooks`).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, TypeAlias

from sglang_kevlar.core.evidence import BlameVerdict
from sglang_kevlar.core.init_info import InitInfo

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs

    from sglang_kevlar.worker.trace import Trace

#: Takes one message. A result other than None is sent to the frontend as the reply.
Handler: TypeAlias = Callable[[Any], Any]
#: Yields tokenized requests, and is sent each as a finished `Req` (`worker.self_check`).
CheckSteps: TypeAlias = Generator[list[Any], list[Any], None]
Check: TypeAlias = Callable[[], CheckSteps]


class StandbyUnavailableError(Exception):
    """A warm standby cannot be prepared beside the serving epoch now. A later attempt may succeed."""


class Crash(NamedTuple):
    """What a rank has found out about an exception in its scheduler's loop."""

    #: of that exception, and then of those of the bisection (`worker.poison_bisect`)
    traces: Sequence[Trace]
    verdict: BlameVerdict = BlameVerdict.OPEN


class SchedulerHooks:
    """The hooks that `KVConnector` and `RankPlugin` have in common."""

    # --- while the scheduler is constructed

    def around_init(self, server_args: ServerArgs) -> AbstractContextManager[None]:
        """Entered for the whole construction, during which SGLang loads the model and allocates the KV pool."""
        return nullcontext()

    def handlers(self) -> Mapping[type, Handler]:
        """The feature's message handlers. They replace SGLang's, and apply even if `start` returns False.

        If several features handle one message type, all handlers are called, and none may reply.
        """
        return {}

    def start(self, scheduler: Scheduler) -> bool:
        """Restore state and start threads. Returns whether the feature is active; only then are later hooks called."""
        return True

    def self_checks(self) -> Mapping[str, Check]:
        """What has to pass before the group first serves, by the name of the optional feature that it proves."""
        return {}

    def unproven_features(self) -> tuple[str, ...]:
        """The features among `self_checks` that stay off unless their check passes, or an operator enables them."""
        return ()

    def add_init_info(self, info: InitInfo) -> None:
        """Add to what the rank reports when it is ready."""

    # --- intake: in a loop iteration that has a message or pending work, or that follows a prefill or an idle one

    def before_messages(self, messages: list[Any]) -> None:
        """The scheduler is about to dispatch this step's messages. The list may be empty."""

    def after_messages(self) -> None:
        """This step's messages are dispatched. Poll background work here, and send the replies that are due."""

    def has_pending_work(self) -> bool:
        """Whether the next iteration needs an intake even without a message. Ranks may differ in this.

        Asked after each intake, of the features that override `after_messages`, `KVConnector.rewrite_messages` or
        `RankPlugin.own_messages`.
        """
        return True

    # --- at the end

    def close(self) -> None:
        """Stop all threads. Called only in a process that outlives its epoch (`rank_reuse`)."""


class KVConnector(SchedulerHooks):
    """Brings KV into a rank's pool or takes it out: persistence, peer copies, replication, PD transfer, HiCache.

    Without any connector, a resumed request is recomputed. The hooks are listed in the order of a scheduler step.
    """

    #: True if other processes can find the KV that this connector has seen. Such a connector must see only valid KV of
    #: real requests. So it is started after warm-up and promotion, is removed before poison bisection, and gets
    #: `before_result` only once the forward pass has completed on the device. Other connectors start before warm-up.
    exposes_kv: ClassVar[bool] = False
    #: Message types that resumed requests usually follow at once. After one of these the scheduler receives a second
    #: time in the same step, so that one prefill covers all those requests. Applies even to an inactive connector.
    followed_by_requests: ClassVar[tuple[type, ...]] = ()
    #: the optional features (`upstream.contract.OPTIONAL`) that must all be on
    needs: ClassVar[tuple[str, ...]] = ()

    def stored_tokens(self, request: Any) -> int:
        """With DP attention: how many tokens of a resumed request only this DP rank could load. The most wins."""
        return 0

    def rewrite_messages(self, messages: list[Any]) -> list[Any]:
        """First rank only, in an intake: insert, remove or defer messages before they are broadcast to all ranks.

        This is where a connector looks up a request's KV, and puts an order to load it before the request. With DP
        attention, the first rank of each DP rank calls this.
        """
        return messages

    def lockstep_types(self) -> tuple[type, ...]:
        """Message types whose handling needs a collective, so that all pipeline stages must handle them at once."""
        return ()

    def load_for_request(self, req: Req) -> None:
        """The radix tree is about to be matched against this request's prompt and output."""

    def before_schedule(self) -> None:
        """The scheduler is about to form a batch. Do a bounded amount of background work here."""

    def on_request_started(self, req: Req) -> None:
        """The request is about to run on this rank for the first time."""

    def before_forward(self, batch: ScheduleBatch) -> None:
        """A forward pass is about to be launched."""

    def after_forward(self, batch: ScheduleBatch, result: Any) -> None:
        """The forward pass is launched. On a GPU it may still be running."""

    def before_result(self, batch: ScheduleBatch, result: Any) -> None:
        """SGLang is about to process the result, so the requests still own their slots.

        With the overlap schedule, the next forward pass has been launched by now.
        """

    def on_idle(self) -> bool:
        """There is no batch. Returns True if work is pending, so that the scheduler must not block on its socket.

        Called in reverse list order, until one connector returns True.
        """
        return False

    # --- outside the step

    def has_transfers(self) -> bool:
        """Whether another process is reading or writing pool slots. If so, the scheduler does not count as idle."""
        return False

    def before_flush(self) -> None:
        """SGLang is about to try to flush the cache, which it refuses unless it is idle."""

    def after_flush(self) -> None:
        """The cache was flushed. Discard every copy of its KV."""

    def switch_off(self) -> list[Any]:
        """A feature in `needs` is off. Called in place of `start`, or as the last hook. Returns deferred messages."""
        return []

    def on_crash(self) -> None:
        """The scheduler's loop has raised an exception, which ends the epoch. Other ranks may not call this."""


class RankPlugin(SchedulerHooks):
    """A rank's feature that is not about KV: weight transfer, several frontends, recoveries, fault injection.

    Plugins are started last: after warm-up, promotion and all connectors.
    """

    #: Types of the plugin's messages that write to the model. If a handler of one raises, the scheduler exits.
    changes_model: ClassVar[tuple[type, ...]] = ()

    def wrap_channels(self, channels: Any) -> Any:
        """During construction: return SGLang's IPC channels, or a changed copy."""
        return channels

    def on_promoted(self) -> None:
        """Warm standby only, before `start`: the previous epoch has ended, and its memory belongs to this rank."""

    def reported_after_reset(self) -> tuple[type, ...]:
        """The message types whose effect a reset may keep, because the plugin tells the frontend of it."""
        return ()

    def readiness_check(self) -> Check | None:
        """Runs before the self-check. Unlike a feature's check, it ends the epoch if it fails."""
        return None

    def wrap_loop(self, loop: Callable[[], None]) -> Callable[[], None]:
        """Called once. Return the scheduler's event loop, or a wrapper around it."""
        return loop

    def wrap_forward(self, run_batch: Callable[..., Any]) -> Callable[..., Any]:
        """Called once. Return the function that launches a forward pass with all its hooks, or a wrapper around it."""
        return run_batch

    def before_step(self) -> None:
        """An iteration of the scheduler's loop begins."""

    def own_messages(self) -> list[Any]:
        """First rank only, in an intake: messages that all ranks get in this step. See also `has_pending_work`."""
        return []

    def defer_messages(self, messages: list[Any]) -> tuple[list[Any], list[Any]]:
        """First rank only, in an intake: the messages for this step, and those to be offered again in the next."""
        return messages, []

    def on_weights_update_failed(self) -> None:
        """A weight update has failed or was refused, so this rank's weights may differ from those of other groups."""

    def may_blame_request(self, trace: Trace) -> bool:
        """A request has raised this exception alone in the bisection. Returns whether that is evidence against it."""
        return True

    def after_crash(self, crash: Crash) -> None:
        """The loop's exception is about to be raised again. Other ranks may not call this."""


class StepHooks:
    """For each hook of the scheduler's loop, the methods of the features that override it."""

    def __init__(self, connectors: Sequence[KVConnector] = (), plugins: Sequence[RankPlugin] = ()) -> None:
        def bound(hook: Callable[..., Any], features: Sequence[SchedulerHooks]) -> list[Any]:
            return [getattr(each, hook.__name__) for each in features if _overrides(each, hook)]

        self.before_step = bound(RankPlugin.before_step, plugins)
        self.before_schedule = bound(KVConnector.before_schedule, connectors)
        self.before_forward = bound(KVConnector.before_forward, connectors)
        self.after_forward = bound(KVConnector.after_forward, connectors)
        self.before_result = bound(KVConnector.before_result, connectors)
        of_intake = (SchedulerHooks.after_messages, KVConnector.rewrite_messages, RankPlugin.own_messages)
        self.has_pending_work = [
            each.has_pending_work
            for each in (*connectors, *plugins)
            if any(_overrides(each, hook) for hook in of_intake)
        ]


def _overrides(feature: SchedulerHooks, hook: Callable[..., Any]) -> bool:
    return hasattr(feature, hook.__name__) and getattr(type(feature), hook.__name__) is not hook
