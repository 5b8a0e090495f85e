"""A rank's part in copying weights between groups. The scheduler calls these methods on its own thread.

No method waits: a thread copies the bytes, and the scheduler asks in each turn of its loop whether there is an answer.
The first rank has to answer for all. But ranks must not wait for each other while they handle a request, because a
later stage of a pipeline may not have got it yet. So each rank writes its result to a file, and the first rank reads
these files.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec
from sglang.srt.constants import GPU_MEMORY_TYPE_WEIGHTS
from sglang.srt.runtime_context import get_exec, get_model

from sglang_kevlar.config import keys
from sglang_kevlar.config.files import write_whole
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.kv.replication.sockets import Network
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.weights.messages import (
    UPDATES,
    WRITERS,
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

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

#: seconds that all ranks have to report where their weights can be fetched
OFFER_TIMEOUT = 30.0
#: seconds that the ranks have to report their result, after the deadline of the transfer
GRACE = 5.0
#: seconds between two looks at the files of the other ranks
_INTERVAL = 0.02
_CHANGING = "its weights are just being changed"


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
        kept: PersistentGpuWeights | None = None,
    ) -> None:
        """``offers`` send the weights to ranks that start, as long as they are those of the start. ``kept``: what lets
        the next epoch go on with them, if anything does."""
        self._updater = scheduler.weight_updater
        self._flush: Callable[[], bool] = scheduler.flush_cache
        self._plan, self._paths = plan, paths
        self._group, self._epoch, self._rank = group, epoch, rank
        self._network: Network | None = None
        self._source: WeightSource | None = None
        self._offers = offers
        self._kept = kept
        self._fetching: _Fetch | None = None
        #: Only on the first rank: the request to answer when all ranks have reported, and the deadline for that.
        self._asked: tuple[ServeWeightsReq | FetchWeightsReq, float] | None = None
        self._look_at = 0.0
        #: whether a request of the scheduler's current turn changes the weights
        self._changing = False

    # ---- in the scheduler's loop ---------------------------------------------------------------------------------

    def stop(self) -> None:
        """To be called when the epoch is over. A transfer to this rank ends by itself, and its result is not used."""
        self._stop_serving("its group is lost")
        self._end_offers("its group is lost")
        if self._network is not None:
            # Closing waits until the last messages were sent, so a thread does it.
            threading.Thread(target=self._network.close, name="weights-end", daemon=True).start()

    def before(self, requests: list[Any]) -> None:
        """To be called before the scheduler acts on new requests.

        If one changes the weights, no one reads them from now.
        """
        writers = [request for request in requests if isinstance(request, WRITERS)]
        self._changing = bool(writers)
        if self._changing:
            self._stop_serving(_CHANGING, busy=True)
            self._begin_change(named=all(isinstance(request, UPDATES) for request in writers))

    def follow(self, content: str) -> None:
        """The frontend has told the name of the weights. It may have the version of this software behind it."""
        if self._kept is not None:
            self._kept.follow(WeightsName(content.partition(" ")[0]))

    def failed(self) -> None:
        """An update has failed. What this rank has now may be no weights that have a name."""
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
        self._state(statement)
        self._expect(request, OFFER_TIMEOUT)

    def fetch(self, request: FetchWeightsReq) -> None:
        """Replace the weights of this rank by those of another group."""
        self._stop_serving("its weights are being replaced")
        self._begin_change(named=True)
        self._expect(request, request.timeout + GRACE)
        if self._fetching is not None:
            self._state(RankStatement(request.ticket, reason="it is still busy with another transfer", busy=True))
            return
        try:
            if get_model().weight_cache_mode != "off":
                raise TransferError("its weights are those of a weight cache daemon, which others map, too")
            if get_exec().moe.enable_eplb:
                raise TransferError("--enable-eplb has moved experts to other places than in the other group")
            if self._rank >= len(request.endpoints):
                raise TransferError(f"the other group has {len(request.endpoints)} ranks")
            endpoint = request.endpoints[self._rank]
            network = self._network_of_rank()
            target = WeightTarget(self._memory(), network, endpoint, request.ticket, request.timeout)
            self._fetching = _Fetch(target, request.ticket)
        except (TransferError, NotCopyableError, keys.ClusterKeyError) as error:
            self._state(RankStatement(request.ticket, reason=str(error)))

    def turn(self) -> ServeWeightsReqOutput | FetchWeightsReqOutput | None:
        """To be called in every turn of the scheduler's loop.

        On the first rank, this returns an answer when it is due.
        """
        if self._fetching is not None and self._fetching.statement is not None:
            statement, self._fetching = self._fetching.statement, None
            # The cache has KV that was computed with the old weights.
            if not statement.reason and not self._flush():
                statement = RankStatement(statement.ticket, reason="it still ran requests", busy=True)
            self._state(statement)
        if self._kept is not None and self._kept.are_due:
            with suppress(TransferError):  # they are not whole
                self._check_servable()
                self._kept.keep()
        now = time.monotonic()
        if self._asked is None or now < self._look_at:
            return None
        self._look_at = now + _INTERVAL
        request, deadline = self._asked
        said = [self._statement_of(rank, request.ticket) for rank in range(self._plan.tp_size * self._plan.pp_size)]
        known = [statement for statement in said if statement is not None]
        if len(known) < len(said) and now < deadline:
            return None
        self._asked = None
        silent = [f"rank {rank} said nothing" for rank, statement in enumerate(said) if statement is None]
        failed = [f"rank {rank}: {one.reason}" for rank, one in enumerate(said) if one is not None and one.reason]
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
        """``named``: the frontend will tell the name of the new weights."""
        self._end_offers("they have changed since the start")
        if self._kept is None:
            return
        # Frontends of other hosts may each have a name of their own for them.
        if named and self._plan.makes_next and self._plan.join is None:
            self._kept.change()
        else:
            self._kept.give_up("they have changed since the start")
            self._kept = None

    def _end_offers(self, reason: str) -> None:
        for offer in self._offers:
            offer.stop(reason)
        self._offers = ()

    # ---- all ranks -----------------------------------------------------------------------------------------------

    def _expect(self, request: ServeWeightsReq | FetchWeightsReq, timeout: float) -> None:
        if self._rank == 0:
            self._asked = request, time.monotonic() + timeout

    def _state(self, statement: RankStatement) -> None:
        try:
            write_whole(self._paths.weights(self._group, self._epoch, self._rank), msgspec.msgpack.encode(statement))
        except OSError as error:  # the disk is full, and the requests of this rank have to go on
            logger.warning("The other group does not learn how the transfer of weights goes here: %s", error)

    def _statement_of(self, rank: int, ticket: str) -> RankStatement | None:
        try:
            with open(self._paths.weights(self._group, self._epoch, rank), "rb") as file:
                statement = msgspec.msgpack.decode(file.read(), type=RankStatement)
        except FileNotFoundError:
            return None
        return statement if statement.ticket == ticket else None


class _Fetch:
    """A transfer to this rank, which runs in a thread of its own."""

    def __init__(self, target: WeightTarget, ticket: str) -> None:
        self._target = target
        self._ticket = ticket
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
