"""The supervisor of a group whose ranks may outlive an epoch (``--reform on``)."""

from __future__ import annotations

from collections.abc import Iterator

from sglang_kevlar.reform.controller import ReformingGroup
from sglang_kevlar.reform.policy import IN_PLACE, LEAVE
from sglang_kevlar.runtime.supervisor.main import Supervisor
from sglang_kevlar.runtime.supervisor.member import Member


class LeavingMember(Member):
    """A rank may belong to several epochs, one after the other."""

    can_leave = leaving = False

    def ask_to_leave(self) -> None:
        self.process.signal(LEAVE)

    def messages(self) -> Iterator[dict[str, object]]:
        for message in super().messages():
            if message.get("status") == "loaded":
                self.can_leave = message.get("can_leave") is True
            elif message.get("status") == "left":
                self.ready = False
            yield message


class ReformingSupervisor(Supervisor, ReformingGroup[LeavingMember]):
    def _start_process(self, slot: str) -> LeavingMember:
        in_place = [IN_PLACE] if self._in_place(slot) else []
        return LeavingMember(slot, [*self._commands[slot], *in_place], self._forks)
