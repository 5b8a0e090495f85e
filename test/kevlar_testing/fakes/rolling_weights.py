"""Weight updates and control requests for the actor in `actor_world`."""

from __future__ import annotations

import asyncio
from typing import Any

from kevlar_testing.fakes.actor_world import World
from kevlar_testing.fakes.frontend_fakes import tokenized
from kevlar_testing.fakes.lifecycles import begin
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import GroupReady


class Update:
    model_path, weight_version = "/models/new", None


class Control:
    """`ControlRequests` and `UpdateLog`: groups load the weights in a second, or crash on them (``deadly``)."""

    def __init__(self, world: World, deadly: bool = False) -> None:
        self.world, self.deadly = world, deadly
        self.rolling: Any = None
        self.paused, self.not_replayable, self.content, self.update_open = False, None, "old", False
        self.taken: list[int] = []

    def begin_rolling(self, update: Any) -> None:
        self.content = "new"

    def end_rolling(self) -> None: ...

    def has_pending_changes(self) -> bool:
        return False

    def check(self, request: Any, channels: Any) -> None: ...

    def awaits(self, member: Any) -> bool:
        return False

    def roll_back(self, update: Any) -> None:
        self.content = "old"

    async def take_new_weights(self, channel: Any) -> str | None:
        self.taken.append(channel.group)
        await asyncio.sleep(1.0)
        if not self.deadly:
            channel.lifecycle.weights = "new"
            return None
        self.world.lose(channel.group, channel.epoch)
        self.world.actor.spawn(self.restart_group(channel.group, channel.epoch + 1))
        await asyncio.sleep(0.1)
        return "no answer"

    async def restart_group(self, group: int, epoch: int) -> None:
        await asyncio.sleep(20)
        self.world.actor.on_event(
            GroupReady(begin(self.world.known[group], epoch), InitInfo(max_total_num_tokens=10_000))
        )


def ask(w: World, rid: str, prompt: int = 3, call: Call | None = None) -> None:
    w.actor.submit(tokenized(rid, [1] * prompt, max_new_tokens=100), None, call=call or Call())
