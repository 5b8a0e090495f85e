"""The real controller and `rank_reuse.ladder`, with processes and a clock that a test moves by hand."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence
from functools import partial
from typing import Any
from unittest.mock import Mock

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.batch_sizes import LastBatches
from sglang_kevlar.core.evidence import BlameVerdict, FailureFacts
from sglang_kevlar.rank_reuse.ladder import methods
from sglang_kevlar.rank_reuse.preloading import IN_PLACE
from sglang_kevlar.rank_reuse.reform_method import LEAVE
from sglang_kevlar.rank_reuse.reset_method import IDLE_TIMEOUT_S, RankReport
from sglang_kevlar.runtime.supervisor.controller import EpochController, EpochEnd

RANKS = ("rank0", "rank1")
SLOTS = (*RANKS, "detokenizer")
_pids = itertools.count()


class Member:
    """Also its own process."""

    ready = is_dead = False

    def __init__(self, name: str, loads_in_place: bool) -> None:
        self.name, self.pid, self.process = name, next(_pids), self
        self.loads_in_place = loads_in_place
        #: the signals that it has not acted on
        self.signals: set[int] = set()

    def kill(self) -> None:
        self.is_dead = True

    def ending(self) -> bool:
        return self.is_dead

    def stopped(self) -> bool:
        return False

    def signal(self, number: int) -> None:
        self.signals.add(number)


class Group(EpochController[Any]):
    _read_status = _on_ready = _on_epoch_gone = _report_first = _quit_cause = report = Mock()

    def __init__(self, reforms: bool = False, *, serves: bool = True, **flags: Any) -> None:
        """``serves``: whether the first epoch becomes ready at once. ``flags``: of `KevlarArgs`."""
        self.now = 0.0
        self._reforms = reforms
        self.lines: list[str] = []
        #: what the ranks have left in their heartbeat pages
        self.raised: FailureFacts | None = None
        #: the members of the epoch that began last
        self.everybody: dict[str, Member] = {}
        forks = Mock(importing=False, warm=True, suspect=False)
        options = {"ladder": partial(methods, resets=True, reforms=reforms), "exit_on_failed_start": False}
        super().__init__(KevlarArgs(**flags), SLOTS, fork_server=forks, clock=lambda: self.now, **options)
        if serves:
            self.serve()

    def log(self, text: str) -> None:
        self.lines.append(text)

    def end_epoch(self, end: EpochEnd) -> None:
        """Complete the facts, as the supervisor does."""
        has_lost_detokenizer = [slot for slot in SLOTS if self.everybody[slot].is_dead] == ["detokenizer"]
        facts = self.raised or (FailureFacts("detokenizer") if has_lost_detokenizer else end.facts)
        facts = msgspec.structs.replace(facts, probation_s=self._probation().remaining_s)
        super().end_epoch(dataclasses.replace(end, facts=facts))

    def begin_epoch(self, ahead: bool = False) -> int:
        self.raised = None
        return self.epoch + 1

    def new_member(self, slot: str, arguments: Sequence[str] = ()) -> Member:
        member = Member(slot, IN_PLACE in arguments)
        can_leave = self._reforms and slot in RANKS and not member.loads_in_place
        self._on_status(member, {"status": "loaded", "can_leave": can_leave})
        return member

    def join(self, member: Member) -> None:
        assert not member.is_dead
        member.ready = False
        self.everybody[member.name] = member

    def run_for(self, seconds: float) -> None:
        """As the supervisor's loop does. Members that were asked to leave do so."""
        until = self.now + seconds
        while True:
            for member in self._all():
                if member.is_dead:
                    self._on_dead(member, f"{member.name} exited", by_itself=False, hopeless=False)
                elif LEAVE in member.signals:
                    member.signals.clear()
                    self._on_status(member, {"status": "left"})
            if self.now >= self._start_at():
                self._start()
            self._check_deadlines()
            if self.now >= until:
                return
            self.now = min(until, max(self._next_deadline(), self.now + 0.05))

    def await_start(self) -> None:
        deadline = self.now + IDLE_TIMEOUT_S + self.kevlar.restart_backoff_max + 1
        while self.phase != "starting" or not self.members:
            assert self.now < deadline, "no epoch begins"
            self.run_for(0.1)

    def serve(self) -> tuple[str, str]:
        """Let the next epoch become ready, and return how it came about."""
        self.await_start()
        for member in self.members.values():
            member.ready = True
        self._ready_if_all()
        return self._recovery.method, self._recovery.reason

    def hear(self, rank: str, verdict: BlameVerdict = BlameVerdict.OPEN, **fields: Any) -> None:
        if not self.everybody[rank].is_dead:
            if error := fields.get("error"):
                batch = LastBatches(is_too_large=verdict is BlameVerdict.LOAD)
                self.raised = FailureFacts(batch=batch, exception=error, is_poison=verdict is BlameVerdict.REQUEST)
            self._on_status(self.everybody[rank], msgspec.to_builtins(RankReport(**fields)))

    def raise_on_all(
        self, places: tuple[str, str] = ("here", "here"), verdict: BlameVerdict = BlameVerdict.OPEN
    ) -> None:
        for rank, place in [*zip(RANKS, ("", ""), strict=True), *zip(RANKS, places, strict=True)]:
            self.hear(rank, error="KeyError", verdict=verdict, place=place)

    def pids(self) -> list[int]:
        return [self.everybody[slot].pid for slot in SLOTS]
