"""The smallest source of worker groups that the frontend can use. It depends only on `core.group_source`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from kevlar_testing.fakes.frontend_fakes import AbortReq, TokenizedGenerateReqInput, str_batch
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import GroupLifecycle, KnownGroup
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.group_source import GroupSource, Place, QueuedChannel
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import Event, GroupReady, GroupTable

ARGS = KevlarArgs()
#: seconds between two tokens, and until a group restarts
TOKEN, RESTART = 0.01, 0.5


class SmallEngine(GroupSource):
    """Groups that generate ``answer(prompt, position)``, one token at a time."""

    def __init__(self, count: int, on_event: Callable[[Event], None], answer: Callable[[Any, int], int]) -> None:
        super().__init__(GroupTable(ARGS), on_event)
        self.table.groups.update({group: KnownGroup(group, "active", ARGS) for group in range(count)})
        self._answer = answer

    def start(self) -> None:
        for group in self.table.groups:
            self._begin(group)

    def close(self) -> None: ...

    def open(self, ready: GroupReady) -> SmallChannel:
        return SmallChannel(ready.lifecycle, Place(str(ready.group)), self._answer)

    def end(self, order: KillGroupMessage) -> None:
        asyncio.get_running_loop().call_later(RESTART, self._begin, order.group)

    def describe(self, group: KnownGroup) -> dict[str, Any]:
        return {"name": f"small {group.id}"}

    def _begin(self, group: int) -> None:
        self.act(self.table.begins(self.table.groups[group], InitInfo(max_total_num_tokens=1000), 0.0))

    def crash(self, group: int) -> None:
        known = self.table.groups[group]
        if events := self.table.ends(known, known.epoch, Loss("exit", "crashed", 0.0), 0.0):
            self.act(events)
            asyncio.get_running_loop().call_later(RESTART, self._begin, group)


class SmallChannel(QueuedChannel):
    def __init__(self, lifecycle: GroupLifecycle, place: Place, answer: Callable[[Any, int], int]) -> None:
        super().__init__(lifecycle, place)
        self._answer = answer
        self._runs: dict[str, asyncio.Task[None]] = {}

    def send(self, message: Any) -> None:
        if isinstance(message, TokenizedGenerateReqInput):
            self._runs[message.rid] = asyncio.get_running_loop().create_task(self._run(message))
        elif isinstance(message, AbortReq):
            for rid in [rid for rid in self._runs if message.abort_all or rid.startswith(message.rid or "~")]:
                self._runs.pop(rid).cancel()
                self.put(AbortReq(rid=rid))

    async def _run(self, message: TokenizedGenerateReqInput) -> None:
        resume = getattr(message, "resume", None)
        # A migrated request gets its text again from the start.
        text = "" if resume is None else "".join(f"{token} " for token in resume.output_ids)
        for position in range(0 if resume is None else len(resume.output_ids), message.sampling_params.max_new_tokens):
            await asyncio.sleep(TOKEN)
            token = self._answer(message.input_ids, position)
            last = position + 1 == message.sampling_params.max_new_tokens
            self.put(str_batch((message.rid, [token], f"{text}{token} ", {"type": "length"} if last else None)))
            text = ""
        del self._runs[message.rid]

    def close(self) -> None:
        super().close()
        for run in self._runs.values():
            run.cancel()
