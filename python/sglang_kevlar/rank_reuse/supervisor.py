"""The supervisor of a group whose ranks may outlive an epoch: by a reset, or with ``--reform on``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from sglang_kevlar.rank_reuse.controller import ReformingGroup
from sglang_kevlar.rank_reuse.policy import IN_PLACE, LEAVE
from sglang_kevlar.rank_reuse.reset_policy import STOP_LOOPS
from sglang_kevlar.runtime.supervisor.controller import EpochEnd
from sglang_kevlar.runtime.supervisor.main import Supervisor
from sglang_kevlar.runtime.supervisor.member import Member


class LeavingMember(Member):
    """A rank may belong to several epochs, one after the other."""

    can_leave = leaving = False

    def ask_to_leave(self) -> None:
        self.process.signal(LEAVE)

    def ask_to_stop_loops(self) -> None:
        self.process.signal(STOP_LOOPS)

    def messages(self) -> Iterator[dict[str, object]]:
        for message in super().messages():
            if message.get("status") == "loaded":
                self.can_leave = message.get("can_leave") is True
            elif message.get("status") == "left":
                self.ready = False
            yield message


class ReformingSupervisor(Supervisor, ReformingGroup[LeavingMember]):
    def _prepare(self) -> None:
        self._reforms = self._plan.reforms
        super()._prepare()

    def _start_process(self, slot: str) -> LeavingMember:
        in_place = [IN_PLACE] if self._in_place(slot) else []
        return LeavingMember(slot, [*self._commands[slot], *in_place], self._forks)

    def _is_start_progressing(self) -> bool:
        return not self._resetting.is_reset and super()._is_start_progressing()

    def _end_epoch(self, end: EpochEnd) -> None:
        has_reset_failed = self._resetting.is_reset and self._phase != "ready"
        super()._end_epoch(dataclasses.replace(end, passing=True) if has_reset_failed else end)

    # The plugins hear of an epoch's end only when no reset follows, and never of a reset. They would test the devices
    # beside the ranks, and take the duration of a reset for that of a start.

    def _tell_plugins_of(self, end: EpochEnd) -> None:
        if self._plan.why_no_reset:
            super()._tell_plugins_of(end)

    def _on_no_reset(self, end: EpochEnd) -> None:
        if not self._plan.why_no_reset:
            super()._tell_plugins_of(end)

    def _tell_plugins_of_start(self) -> None:
        if not self._resetting.is_reset:
            super()._tell_plugins_of_start()
