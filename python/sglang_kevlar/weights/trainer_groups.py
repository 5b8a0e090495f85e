"""Trainers' process groups that stand-in processes join on behalf of the ranks (`weights.trainer_members`).

Such a process group survives the crash of any rank, and of this frontend: the next frontend finds the stand-ins by
their socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import glob
import os
import sys
from collections.abc import AsyncIterator
from typing import Any

import msgspec

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime.processes.process import Child, describe_exit, forget, kill_recorded, record, spawn
from sglang_kevlar.weights.trainer_protocol import Broadcast, JoinTrainer, Outcome

#: how long the stand-ins may take to reply, in addition to the time that they wait for the trainer
REPLY_GRACE_S = 10.0
#: Limit on concurrent process groups. A trainer has one for each pipeline stage, and each costs a process that imports
#: torch.
MAX_PROCESS_GROUPS = 64


class ProcessGroups:
    def __init__(self, paths: Paths, timeout: float) -> None:
        """``timeout``: how many seconds to wait for the trainer."""
        self._paths = paths
        self._timeout = timeout
        #: The stand-ins that this process has started, by process group. They exit with their trainer, but stay listed
        #: until `leave`.
        self._children: dict[str, Child] = {}

    def has(self, name: str) -> bool:
        return name in self._children or os.path.exists(self._paths.trainer_members(name))

    def has_any(self) -> bool:
        return bool(self._children or glob.glob(self._paths.all_trainer_members))

    async def join(self, request: Any, count: int, devices: list[int]) -> str | None:
        """Join a trainer's process group as ``count`` ranks, on the GPUs ``devices`` if any are given.

        Returns None, or why joining failed.
        """
        await self.leave(request.group_name)
        for name, child in [*self._children.items()]:
            if child.reap() is not None and len(self._children) >= MAX_PROCESS_GROUPS:
                await self.leave(name)
        if len(self._children) >= MAX_PROCESS_GROUPS:
            return f"already in {MAX_PROCESS_GROUPS} process groups: leave one with /destroy_weights_update_group"
        join = JoinTrainer(
            name=request.group_name,
            host=request.master_address,
            port=request.master_port,
            backend=request.backend,
            world_size=request.world_size,
            first=request.rank_offset,
            count=count,
            devices=devices,
            timeout=self._timeout,
        )
        child, reason = await asyncio.to_thread(self._start, join)
        if reason is not None and self._children.get(join.name) is child:  # else the trainer has restarted
            await self.leave(join.name)
        return reason

    def _start(self, join: JoinTrainer) -> tuple[Child, str | None]:
        reader, writer = os.pipe()
        module = "sglang_kevlar.weights.trainer_members"
        with open(reader, "rb") as output:
            try:
                command = [sys.executable, "-m", module, self._paths.run_dir, msgspec.json.encode(join).decode()]
                child = self._children[join.name] = spawn("trainer's members", command, stdout=writer)
            finally:
                os.close(writer)
            record(self._paths.processes, self._record(join.name), child.identity)
            reply = output.readline()
        if reply:
            return child, msgspec.json.decode(reply, type=Outcome).reason
        return child, f"the process that was to join it {describe_exit(child.early_status())}"

    async def leave(self, name: str) -> None:
        await asyncio.to_thread(self._kill, name, self._children.pop(name, None))

    def _kill(self, name: str, child: Child | None) -> None:
        kill_recorded(self._paths.processes, self._record(name))
        forget(self._paths.processes, self._record(name))
        if child is not None:
            child.reap()
        for path in (self._paths.trainer_members(name), self._paths.received(name)):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)

    def _record(self, name: str) -> str:
        return os.path.basename(self._paths.trainer_members(name))

    @contextlib.asynccontextmanager
    async def received(self, request: Any) -> AsyncIterator[str | None]:
        """Inside this context, ranks can read the trainer's broadcast for ``request``. Yields None, or why it failed.

        Does nothing for a process group whose members are the ranks themselves.
        """
        if not self.has(request.group_name):
            yield None
            return
        broadcast = Broadcast.of(request.names, request.dtypes, request.shapes, request.load_format)
        writer = None
        try:
            try:
                async with asyncio.timeout(self._timeout + REPLY_GRACE_S):
                    reader, writer = await asyncio.open_unix_connection(self._paths.trainer_members(request.group_name))
                    writer.write(msgspec.json.encode(broadcast) + b"\n")
                    reply = await reader.readline()
                reason = msgspec.json.decode(reply, type=Outcome).reason
            except (OSError, TimeoutError, msgspec.DecodeError) as error:
                why = str(error) or type(error).__name__
                reason = f"the members of its process group do not reply: {why}; create the process group again"
            yield reason
        finally:
            if writer is not None:
                writer.close()
