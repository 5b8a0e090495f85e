"""A rank's part in copying weights between groups. The scheduler calls these methods on its own thread.

No method blocks: a thread copies the bytes, and the scheduler polls for the result in each loop iteration. The first
rank replies for all ranks. But ranks must not wait for each other while they handle a request, because a later pipeline
stage may not have received it yet. So each rank writes its result to a file, which the first rank reads.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec
from sglang.srt.constants import GPU_MEMORY_TYPE_WEIGHTS
from sglang.srt.runtime_context import get_exec, get_model

from sglang_kevlar.config import keys
from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.kv.replication.sockets import Network
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.weights.messages import (
    FetchWeightsReq,
    FetchWeightsReqOutput,
    ServeWeightsReq,
    ServeWeightsReqOutput,
)
from sglang_kevlar.weights.protocol import RankStatement
from sglang_kevlar.weights.rank.memory import NotCopyableError, WeightMemory
from sglang_kevlar.weights.rank.persistent_gpu import PersistentGpuWeights
from sglang_kevlar.weights.rank.sockets import TransferError, listen
from sglang_kevlar.weights.rank.source import WeightSource
from sglang_kevlar.weights.rank.target import WeightTarget
from sglang_kevlar.worker.messages import WEIGHT_UPDATES, WEIGHT_WRITERS
from sglang_kevlar.worker.weights_id import loaded_weights_id

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

#: how long all ranks have to report where their weights can be fetched
OFFER_TIMEOUT_S = 30.0
#: how long after the transfer's deadline the ranks may report their results
REPORT_GRACE_S = 5.0
#: the interval between polls of the other ranks' files
_POLL_INTERVAL_S = 0.02
_CHANGING = "its weights are being updated"


class RankWeights:
    """Serves this rank's weights to another group, or fetches those of another group."""

    def __init__(
        self,
        scheduler: Scheduler,
        plan: LaunchPlan,
        paths: Paths,
        group: int,
        epoch: int,
        rank: int,
        offers: Sequence[WeightSource] = (),
        gpu_weights: PersistentGpuWeights | None = None,
    ) -> None:
        """``offers`` send the weights to starting ranks, and are stopped when the weights change. ``gpu_weights``: the
        GPU memory in which the weights outlive this rank, if any.
        """
        self._updater = scheduler.weight_updater
        self._flush: Callable[[], bool] = scheduler.flush_cache
        self._plan, self._paths = plan, paths
        self._group, self._epoch, self._rank = group, epoch, rank
        self._network: Network | None = None
        self._source: WeightSource | None = None
        self._offers = offers
        self._gpu_weights = gpu_weights
        self._fetching: _Fetch | None = None
        #: First rank only: the request to reply to once all ranks have reported, and the deadline for that.
        self._pending: tuple[ServeWeightsReq | FetchWeightsReq, float] | None = None
        self._next_poll = 0.0
        #: whether a request in the current loop iteration changes the weights
        self._changing = False

    # ---- in the scheduler's loop ---------------------------------------------------------------------------------

    def stop(self) -> None:
        """Call this when the epoch is over. A running fetch ends by itself, and its result is ignored."""
        self._stop_serving("its group is lost")
        self._end_offers("its group is lost")
        if self._network is not None:
            # Closing waits until the last messages were sent, so a thread does it.
            threading.Thread(target=self._network.close, name="weights-end", daemon=True).start()

    def before(self, requests: list[Any]) -> None:
        """Call this before the scheduler dispatches ``requests``. If one changes the weights, all readers are
        stopped."""
        writers = [request for request in requests if isinstance(request, WEIGHT_WRITERS)]
        self._changing = bool(writers)
        if self._changing:
            self._stop_serving(_CHANGING, busy=True)
            self._begin_change(named=all(isinstance(request, WEIGHT_UPDATES) for request in writers))

    def follow(self, content: str) -> None:
        """Set the name of the weights, as the frontend has sent it. The software version may follow after a space."""
        if self._gpu_weights is not None:
            self._gpu_weights.follow(WeightsName(content.partition(" ")[0]))

    def failed(self) -> None:
        """An update has failed, so this rank's weights may no longer match any name."""
        self._begin_change(named=False)

    def serve(self, request: ServeWeightsReq) -> None:
        """Let another group fetch the weights of this rank."""
        self._stop_serving("another transfer has begun")
        statement = RankStatement(request.ticket)
        try:
            self._check_servable()
            # The name is new each time, because ZMQ may remove a socket's file after the next socket was bound.
            name = f"weights{self._rank}.{request.ticket[:8]}"
            address = self._paths.channel(self._group, self._epoch, name)
            if request.network:
                if self._plan.kevlar.advertise is None:
                    raise TransferError("without --advertise it has no address for ranks of other hosts")
                address = self._plan.kevlar.advertise
            memory = self._memory()
            socket, endpoint = listen(self._network_of_rank(), address)
            self._source = WeightSource(lambda: memory, socket, endpoint, request.ticket)
            self._source.start()
            statement = RankStatement(request.ticket, endpoint=endpoint)
        except (TransferError, TransportError, NotCopyableError, keys.ClusterKeyError) as error:
            busy = isinstance(error, TransferError) and error.busy
            statement = RankStatement(request.ticket, reason=str(error), busy=busy)
        self._report(statement)
        self._expect(request, OFFER_TIMEOUT_S)

    def fetch(self, request: FetchWeightsReq) -> None:
        """Replace the weights of this rank by those of another group."""
        self._stop_serving("its weights are being replaced")
        # Persistent weights are known by the files that were loaded into their memory, which would be wrong afterwards.
        self._begin_change(named=not request.weights_id)
        self._expect(request, request.timeout + REPORT_GRACE_S)
        if self._fetching is not None:
            self._report(RankStatement(request.ticket, reason="it is still busy with another transfer", busy=True))
            return
        try:
            if get_model().weight_cache_mode != "off":
                raise TransferError("its weights belong to a weight cache daemon, and other ranks map them too")
            if get_exec().moe.enable_eplb:
                raise TransferError("--enable-eplb has placed the experts differently from the other group")
            if self._rank >= len(request.endpoints):
                raise TransferError(f"the other group has {len(request.endpoints)} ranks")
            endpoint = request.endpoints[self._rank]
            network = self._network_of_rank()
            target = WeightTarget(self._memory(), network, endpoint, request.ticket, request.timeout)
            self._fetching = _Fetch(target, request.ticket, request.weights_id)
        except (TransferError, NotCopyableError, keys.ClusterKeyError) as error:
            self._report(RankStatement(request.ticket, reason=str(error)))

    @property
    def needs_polling(self) -> bool:
        """Whether the next loop iteration must call `before` and `poll` even if it has no request."""
        is_outdated = self._gpu_weights is not None and self._gpu_weights.are_outdated
        return self._changing or self._fetching is not None or self._pending is not None or is_outdated

    def poll(self) -> ServeWeightsReqOutput | FetchWeightsReqOutput | None:
        """Call this after the requests are dispatched. On the first rank, it returns the reply once that is due."""
        if self._fetching is not None and self._fetching.statement is not None:
            statement, weights_id = self._fetching.statement, self._fetching.weights_id
            self._fetching = None
            if weights_id and not statement.reason:
                loaded_weights_id.set_updated(weights_id)
            if not statement.reason:
                kv_api.refresh_derived_weights(self._updater)
            # The cache has KV that was computed with the old weights.
            if not statement.reason and not self._flush():
                statement = RankStatement(statement.ticket, reason="it was still running requests", busy=True)
            self._report(statement)
        if self._gpu_weights is not None and self._gpu_weights.are_due:
            with suppress(TransferError):  # the weights are incomplete
                self._check_servable()
                self._gpu_weights.keep()
        return self._due_reply()

    def _due_reply(self) -> ServeWeightsReqOutput | FetchWeightsReqOutput | None:
        """The reply to the pending request, once all ranks have reported or its deadline has passed."""
        now = clock.monotonic()
        if self._pending is None or now < self._next_poll:
            return None
        self._next_poll = now + _POLL_INTERVAL_S
        request, deadline = self._pending
        reports = [self._statement_of(rank, request.ticket) for rank in range(self._plan.tp_size * self._plan.pp_size)]
        known = [statement for statement in reports if statement is not None]
        if len(known) < len(reports) and now < deadline:
            return None
        self._pending = None
        silent = [f"rank {rank} did not report" for rank, statement in enumerate(reports) if statement is None]
        failed = [f"rank {rank}: {one.reason}" for rank, one in enumerate(reports) if one is not None and one.reason]
        ok = {
            "ticket": request.ticket,
            "success": not failed and not silent,
            "message": "; ".join([*failed, *silent])[:1000],
            # If one rank was busy, the others may have failed only because of that.
            "busy": any(one.busy for one in known),
        }
        if isinstance(request, ServeWeightsReq):
            return ServeWeightsReqOutput(**ok, endpoints=[one.endpoint for one in known])
        return FetchWeightsReqOutput(**ok, bytes=sum(one.bytes for one in known))

    # ---- this rank -----------------------------------------------------------------------------------------------

    def _check_servable(self) -> None:
        """Raise TransferError if the weights cannot be read now."""
        if self._changing:
            raise TransferError(_CHANGING, busy=True)
        if self._updater._session is not None:
            raise TransferError("an update of its weights is open (begin_weight_update)", busy=True)
        if GPU_MEMORY_TYPE_WEIGHTS in self._updater.offload_tags:
            raise TransferError("its weights are released (release_memory_occupation)", busy=True)
        if self._fetching is not None:
            raise TransferError("it is fetching weights itself")

    def _memory(self) -> WeightMemory:
        return WeightMemory({role: runner.model for role, runner in self._updater._select_runners()})

    def _network_of_rank(self) -> Network:
        if self._network is None:
            self._network = Network(keys.load(self._plan.kevlar.cluster_key_file))
        return self._network

    def _stop_serving(self, reason: str, busy: bool = False) -> None:
        if self._source is not None:
            self._source.stop(reason, busy)
            self._source = None

    def _begin_change(self, named: bool) -> None:
        """``named``: the frontend will send the name of the new weights."""
        self._end_offers("they have changed since the start")
        if self._gpu_weights is None:
            return
        # Frontends of other hosts may each have their own name for the same weights.
        if named and self._plan.makes_next and self._plan.join is None:
            self._gpu_weights.change()
        else:
            self._gpu_weights.give_up("they have changed since the start")
            self._gpu_weights = None

    def _end_offers(self, reason: str) -> None:
        for offer in self._offers:
            offer.stop(reason)
        self._offers = ()

    # ---- all ranks -----------------------------------------------------------------------------------------------

    def _expect(self, request: ServeWeightsReq | FetchWeightsReq, timeout: float) -> None:
        if self._rank == 0:
            self._pending = request, clock.monotonic() + timeout

    def _report(self, statement: RankStatement) -> None:
        try:
            write_atomically(
                self._paths.weights(self._group, self._epoch, self._rank), msgspec.msgpack.encode(statement)
            )
        except OSError as error:  # for example a full disk, which must not stop this rank's requests
            logger.warning("Cannot report this rank's result of the weight transfer: %s", error)

    def _statement_of(self, rank: int, ticket: str) -> RankStatement | None:
        try:
            with open(self._paths.weights(self._group, self._epoch, rank), "rb") as file:
                statement = msgspec.msgpack.decode(file.read(), type=RankStatement)
        except FileNotFoundError:
            return None
        return statement if statement.ticket == ticket else None


class _Fetch:
    """A transfer to this rank, which runs in a thread of its own."""

    def __init__(self, target: WeightTarget, ticket: str, weights_id: str) -> None:
        self._target = target
        self._ticket = ticket
        #: see `FetchWeightsReq`
        self.weights_id = weights_id
        #: the result, or None while the transfer is under way
        self.statement: RankStatement | None = None
        threading.Thread(target=self._run, name="weights", daemon=True).start()

    def _run(self) -> None:
        try:
            self.statement = RankStatement(self._ticket, bytes=self._target.fetch())
        except TransferError as error:
            self.statement = RankStatement(self._ticket, reason=str(error), busy=error.busy)
        except Exception as error:
            logger.exception("fetching weights failed")
            self.statement = RankStatement(self._ticket, reason=f"{type(error).__name__}: {error}"[:300])
