"""Shares one group among the frontends that it has joined.

Each request belongs to one frontend, by its wire id. The first connected frontend of --join is the *primary*. Only the
primary changes the group (its weights, adapters and caches), and chooses which group holds its KV replica. Other
frontends cannot know of such a change, and would get outputs that they do not expect. So while a change is in effect,
they see the group as down.
"""

from __future__ import annotations

import itertools
import logging
from collections import defaultdict, deque
from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import (
    AbortReq,
    BatchEmbeddingOutput,
    BatchStrOutput,
    BatchTokenIDOutput,
    TokenizedEmbeddingReqInput,
    TokenizedGenerateReqInput,
)

from sglang_kevlar.cluster import batches, wire
from sglang_kevlar.cluster.dialler import Dialler
from sglang_kevlar.cluster.gateway.local_group import LocalGroup
from sglang_kevlar.cluster.lookup import Lookup
from sglang_kevlar.cluster.protocol import GroupState, Identity, KillMessage, RequestsMessage, WelcomeMessage
from sglang_kevlar.cluster.sessions.group_session import GroupSession
from sglang_kevlar.cluster.sessions.link import Ended, Event, NotJoined
from sglang_kevlar.config.keys import ClusterKey
from sglang_kevlar.config.load_records import LoadRecords
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.causes import Suspicion, Symptom
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.weights_name import PRELOADED
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq, ShadowPlanReq, TransferKvReq
from sglang_kevlar.observability.rare_log import RareLog
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport
from sglang_kevlar.worker.messages import QueueReportOutput, ReportCorruptionReq, StartedReqOutput, SwitchFeaturesReq

logger = logging.getLogger(__name__)

#: the time between two reports of the group's load
STATE_INTERVAL_S = 1.0
#: How long a new group that one frontend refuses waits for another frontend, which may not be up yet.
REFUSED_GRACE_S = 300.0
#: How long a server that has changed the group has to reconnect. After that, the group restarts without the changes, so
#: that the other frontends can use it.
CHANGES_GRACE_S = 30.0


class SharedGroup:
    """Create this on the event loop that runs it."""

    def __init__(self, plan: LaunchPlan, paths: Paths, key: ClusterKey | None, instance: str) -> None:
        assert plan.join is not None and plan.configuration is not None
        self.group = LocalGroup(plan, paths, self._on_group_message, self._on_change)
        self._loads = LoadRecords(paths.loads)
        #: why frontends refused this group for good, by their address
        self.refused: dict[str, str] = {}
        self._log = RareLog(logger)
        #: the number of the frontend that each request of this epoch belongs to, by wire id
        self._owners: dict[str, int] = {}
        #: By reply type: the numbers of the frontends that wait for one, because the group replies in request order. -1
        #: stands for a frontend that is gone.
        self._awaiting_reply: defaultdict[type, deque[int]] = defaultdict(deque)
        #: names of the frontends with a session
        self._joined: dict[int, str] = {}
        self._was_joined = False
        self._began = clock.monotonic()
        #: whether the group exits once no frontend needs it
        self._leaving = False
        #: reasons why the group may exit soon, in addition to the suspicions about its processes
        self._doubts: list[Suspicion] = []
        #: `GroupState.corruption`
        self._corruption: CorruptionReport | None = None
        #: name of the frontend whose changes are in effect; None if there are none
        self._changed_by: str | None = None
        #: number of the frontend that last sent a request that only the primary may send; it gets the reply
        self._controller: int | None = None
        self._away_since: float | None = None
        self._epoch = -1
        self._stated: dict[int, tuple[GroupState, float]] = {}
        self._identity = Identity(name=plan.join.name, host=plan.join.host, instance=instance)
        self._configuration, self._key = plan.configuration, key
        #: how many replies the group sends to one query: one per DP rank
        self._dp_size = plan.attn_dp_size
        #: the connection to each frontend, by number
        self._diallers: dict[int, Dialler] = {}
        self._numbers = itertools.count()
        self._lookup = Lookup(plan.join.frontends, self._connected, self._dial)

    def start(self) -> None:
        self.group.start()
        self._lookup.start()

    def close(self, reason: str) -> None:
        """Leave all frontends. They get what the group has sent so far, and migrate their remaining requests."""
        self.group.flush()
        self._lookup.close()
        for dialler in self._diallers.values():
            dialler.close(reason)
        self.group.close()

    def _connected(self) -> set[str]:
        return {self._diallers[number].address for number in self._joined}

    def _dial(self, addresses: list[str]) -> None:
        """Keep a connection to each of these frontends, and to no other."""
        for number, dialler in list(self._diallers.items()):
            if dialler.address not in addresses:
                dialler.close("no name of --join stands for this address any more")
                del self._diallers[number]
                self._stated.pop(number, None)
                self.refused.pop(dialler.address, None)
        dialled = {dialler.address for dialler in self._diallers.values()}
        for address in addresses:
            if address not in dialled:
                number = next(self._numbers)
                end = GroupSession(self._identity, self._configuration, self.group.state(), clock.monotonic(), number)
                dialler = self._diallers[number] = Dialler(address, self._key, end, partial(self._on_session, number))
                dialler.start()

    def _primary(self, *numbers: int) -> int:
        """The primary among ``numbers`` and the frontends that are joined."""
        return min({*self._joined, *numbers}, key=lambda number: self._lookup.order(self._diallers[number].address))

    @property
    def is_refused(self) -> bool:
        """Whether all frontends refuse the group, or some do and no other has accepted it within the grace period."""
        if self._diallers and len(self.refused) == len(self._diallers):
            return True
        waited = clock.monotonic() - self._began > REFUSED_GRACE_S
        return len(self.refused) > 0 and not self._was_joined and waited

    def doubt(self, suspicion: Suspicion | None) -> None:
        """Make the frontends prefer other groups, for this reason. None withdraws the reason."""
        self._doubts = [] if suspicion is None else [suspicion]
        self._on_change()

    def leave(self, why: str) -> None:
        """Ask the frontends to migrate their requests to other groups."""
        self._leaving = True
        self.doubt(Symptom.EXITING.of(f"{why}: the group"))

    @property
    def is_needed(self) -> bool:
        """Whether a frontend still has requests here. A frontend ends its session when it has none.

        A frontend that sees the group as down because of another's changes has none, and does not learn that the group
        is leaving.
        """
        users = [name for name in self._joined.values() if self._changed_by in (None, name)]
        return bool(users) and self.group.serving_epoch is not None

    # ---- state ---------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Call this regularly. It reports what changes slowly."""
        now = clock.monotonic()
        self._state_all(now)
        self._free_of_changes(now)

    def _on_change(self) -> None:
        self._state_all(clock.monotonic())

    def _state_all(self, now: float) -> None:
        state = self.group.state()
        if state.epoch != self._epoch:
            # A new epoch has no requests, and says itself which changes it has.
            self._epoch, self._changed_by = state.epoch, None
        if state.phase != "ready":
            self._owners.clear()
            self._awaiting_reply.clear()
        # Frontends without a session get a new state, too, because a join begins with it.
        for number in self._diallers:
            self._state(number, state, now)

    def _state(self, number: int, state: GroupState, now: float) -> None:
        state = msgspec.structs.replace(state, primary=number == self._primary(number), corruption=self._corruption)
        is_changed_by_other = self._changed_by not in (None, self._joined.get(number))
        # The primary either confirms the updates with which the group has started, or restarts the group.
        awaits_primary = self._changed_by is None and not state.primary and _starts_with_changes(state)
        if (is_changed_by_other or awaits_primary) and state.phase == "ready":
            why = "its weights or adapters were changed at run time, by a server that is not this one"
            state = msgspec.structs.replace(state, phase="down", kind="unfit", cause=why, init_info=None)
        if self._doubts:
            state = msgspec.structs.replace(state, suspicions=[*state.suspicions, *self._doubts])
        previous, at = self._stated.get(number, (None, 0.0))
        if previous is not None and _without_load(previous) == _without_load(state) and now - at < STATE_INTERVAL_S:
            return
        self._stated[number] = state, now
        self._diallers[number].change_state(state)

    # ---- sessions ------------------------------------------------------------------------------------------------

    def _on_session(self, number: int, event: Event) -> None:
        if isinstance(event, RequestsMessage):
            self._on_request(number, event.epoch, event.payload)
        elif isinstance(event, KillMessage):
            self.group.kill(event.epoch, event.cause, event.planned)
        elif isinstance(event, WelcomeMessage):
            logger.info("joined the frontend at %s", self._diallers[number].address)
            for other in [other for other, name in self._joined.items() if name == event.frontend]:
                self._diallers[other].leave("it has another address, too")
            self._joined[number] = event.frontend
            self.refused.pop(self._diallers[number].address, None)
            self._was_joined = True
            self._on_change()
        elif isinstance(event, Ended):
            logger.warning(
                "the session with %s ended: %s: %s", self._diallers[number].address, event.kind, event.reason
            )
            self._joined.pop(number, None)
            if self._leaving:
                self._diallers[number].leave("the group shuts down")
            self._forget(number)
            self._on_change()
        elif isinstance(event, NotJoined) and event.retry_s is None:
            self.refused[self._diallers[number].address] = event.reason

    def _free_of_changes(self, now: float) -> None:
        """Restart the group if the server that changed it is gone. Otherwise the other frontends could never use it."""
        epoch = self.group.serving_epoch
        if self._changed_by is None or self._changed_by in self._joined.values() or not self._joined or epoch is None:
            self._away_since = None
        elif self._away_since is None:
            self._away_since = now
        elif now - self._away_since > CHANGES_GRACE_S:
            self._loads.doubt_last_update()
            self.group.kill(epoch, "the server that changed its weights, adapters or settings is gone", planned=True)

    def _forget(self, number: int) -> None:
        """Abort the requests of a frontend that is gone, because its clients are gone too."""
        if self._controller == number:
            self._controller = None
        for awaiting in self._awaiting_reply.values():
            for place, frontend in enumerate(awaiting):
                awaiting[place] = -1 if frontend == number else frontend
        for rid in self._requests_of(number):
            del self._owners[rid]
            if self.group.serving_epoch is not None:
                self.group.send(AbortReq(rid=rid))

    def _requests_of(self, number: int) -> list[str]:
        return [rid for rid, owner in self._owners.items() if owner == number]

    # ---- from the frontends --------------------------------------------------------------------------------------

    def _on_request(self, number: int, epoch: int, payload: bytes) -> None:
        try:
            message = wire.decode_request(payload)
        except wire.NotEncodableError as problem:
            self._diallers[number].reject(f"a request that cannot be read: {problem}")
            return
        if epoch != self.group.serving_epoch:
            return  # this epoch is lost, which the frontend will soon learn
        if isinstance(message, TokenizedGenerateReqInput | TokenizedEmbeddingReqInput):
            if message.rid in self._owners:
                self._refuse(number, epoch, message.rid, "a request of this id runs already")
            else:
                self._owners[message.rid] = number
                self.group.send(message)
        elif isinstance(message, AbortReq):
            for rid in self._requests_of(number) if message.abort_all else [message.rid]:
                if self._owners.get(rid) == number:
                    self.group.send(msgspec.structs.replace(message, rid=rid, abort_all=False))
        elif isinstance(message, TransferKvReq) and message.source == self.group.kv_source:
            self.group.send(message)  # only the receiving group replies
        elif isinstance(message, CopyKvEarlyReq | TransferKvReq):
            if self._owners.setdefault(message.rid, number) == number:
                self.group.send(message)
        elif wire.reads(message):
            self._awaiting_reply[wire.READS[type(message)]].extend([number] * self._dp_size)
            self.group.send(message)
        elif number == self._primary() and isinstance(message, ReportCorruptionReq):
            self._corruption = message.report
            self._on_change()
        elif number == self._primary():
            if isinstance(message, wire.CHANGES):
                self._changed_by = self._joined[number]
                self._on_change()
            if not isinstance(message, ShadowPlanReq | SwitchFeaturesReq):
                self._controller = number
            self.group.send(message)
        elif not isinstance(message, ShadowPlanReq):
            # A frontend checks that it is the primary before it sends this, so the primary has changed since.
            self._log("not primary", "ignored %s from a frontend that may not change the group", type(message).__name__)

    # ---- from the group ------------------------------------------------------------------------------------------

    def _on_group_message(self, epoch: int, message: Any) -> None:
        if isinstance(message, BatchStrOutput | BatchTokenIDOutput | BatchEmbeddingOutput):
            self._outputs(epoch, message)
        elif isinstance(message, AbortReq | StartedReqOutput | CopiedKvOutput):
            rid = message.rid or ""
            owner = self._owners.get(rid)
            if not isinstance(message, StartedReqOutput):
                self._owners.pop(rid, None)
            if owner is not None:
                self._send(owner, epoch, message)
        elif isinstance(message, QueueReportOutput):
            for number in list(self._joined):
                self._send(number, epoch, message)
        elif (read := wire.expected_reply_type(message)) is not None:
            awaiting = self._awaiting_reply[read]
            if awaiting and (number := awaiting.popleft()) >= 0:
                self._send(number, epoch, message)
        elif self._controller is not None:
            self._send(self._controller, epoch, message)

    def _outputs(self, epoch: int, batch: Any) -> None:
        rids: Sequence[str] = batch.rids
        owners = [self._owners.get(rid) for rid in rids]
        try:
            parts = {number: wire.encode(part) for number, part in batches.cut(batch, owners).items()}
        except (wire.NotEncodableError, batches.UnknownShapeError) as problem:
            for rid, owner in zip(rids, owners, strict=True):
                if owner is not None:
                    self._owners.pop(rid, None)
                    self.group.send(AbortReq(rid=rid))
                    self._refuse(owner, epoch, rid, str(problem))
            return
        for rid, reason in zip(rids, batch.finished_reasons, strict=True):
            if reason is not None:
                self._owners.pop(rid, None)
        for number, payload in parts.items():
            self._outgoing(number, epoch, payload)

    def _refuse(self, number: int, epoch: int, rid: str, why: str) -> None:
        reason = {
            "type": "abort",
            "status_code": 500,
            "message": f"request {rid}: {why}",
            "err_type": "not_continuable",
        }
        self._send(number, epoch, AbortReq(rid=rid, finished_reason=reason))

    def _send(self, number: int, epoch: int, message: Any) -> None:
        try:
            payload = wire.encode(message)
        except wire.NotEncodableError as problem:
            self._log("reply", "a reply was not sent: %s", problem)
            return
        self._outgoing(number, epoch, payload)

    def _outgoing(self, number: int, epoch: int, payload: bytes) -> None:
        try:
            self._diallers[number].outputs(epoch, payload)
        except ValueError as too_large:
            self._diallers[number].reject(f"an output is too large to be sent: {too_large}")


def _starts_with_changes(state: GroupState) -> bool:
    info = InitInfo.read(state.init_info)
    return info.weights_name == PRELOADED or info.kept_changes is not None


def _without_load(state: GroupState) -> GroupState:
    return msgspec.structs.replace(state, loads=[], shadow=[])
