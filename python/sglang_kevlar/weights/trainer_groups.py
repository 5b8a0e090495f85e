"""Process groups of trainers in which processes of their own stand for the ranks (`weights.trainer_members`).

So a trainer's process group outlives every rank, and this frontend: the next one finds them by their socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import msgspec
from sglang.srt.managers.tokenizer_manager import TokenizerManager

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime.processes.process import Child, describe_exit, forget, kill_recorded, record, spawn
from sglang_kevlar.weights.trainer_protocol import Broadcast, JoinTrainer, Outcome

if TYPE_CHECKING:
    from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager

#: seconds that the processes have to answer, in addition to the time that they wait for the trainer
GRACE = 10.0
#: Most process groups at the same time. A trainer has one for each of its pipeline stages, and each takes a process
#: with torch.
MOST = 64


class ProcessGroups:
    def __init__(self, paths: Paths, timeout: float) -> None:
        """``timeout``: how many seconds to wait for the trainer."""
        self._paths = paths
        self._timeout = timeout
        #: Those that this process has started. They end with their trainer, and stay here until somebody says so.
        self._children: dict[str, Child] = {}

    def has(self, name: str) -> bool:
        return name in self._children or os.path.exists(self._paths.trainer_members(name))

    async def join(self, request: Any, count: int, devices: list[int]) -> str | None:
        """Take ``count`` places in a trainer's process group, on these GPUs if there are any.

        Returns None, or why that was not possible.
        """
        await self.leave(request.group_name)
        for name, child in [*self._children.items()]:
            if child.reap() is not None and len(self._children) >= MOST:
                await self.leave(name)
        if len(self._children) >= MOST:
            return f"this server is in {MOST} others already: /destroy_weights_update_group ends one"
        order = JoinTrainer(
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
        child, reason = await asyncio.to_thread(self._start, order)
        if reason is not None and self._children.get(order.name) is child:  # else the trainer has begun anew
            await self.leave(order.name)
        return reason

    def _start(self, order: JoinTrainer) -> tuple[Child, str | None]:
        reader, writer = os.pipe()
        module = "sglang_kevlar.weights.trainer_members"
        with open(reader, "rb") as said:
            try:
                command = [sys.executable, "-m", module, self._paths.run_dir, msgspec.json.encode(order).decode()]
                child = self._children[order.name] = spawn("trainer's members", command, stdout=writer)
            finally:
                os.close(writer)
            record(self._paths.processes, self._record(order.name), child.identity)
            answer = said.readline()
        if answer:
            return child, msgspec.json.decode(answer, type=Outcome).reason
        return child, f"the process that was to join it {describe_exit(child.early_status())}"

    async def leave(self, name: str) -> None:
        await asyncio.to_thread(self._end, name, self._children.pop(name, None))

    def _end(self, name: str, child: Child | None) -> None:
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
        """Within this, ranks can read what the trainer broadcasts for ``request``. Gives why it did not come, or None.

        It does nothing for a process group whose members are the ranks themselves.
        """
        if not self.has(request.group_name):
            yield None
            return
        broadcast = Broadcast.of(request.names, request.dtypes, request.shapes, request.load_format)
        writer = None
        try:
            try:
                async with asyncio.timeout(self._timeout + GRACE):
                    reader, writer = await asyncio.open_unix_connection(self._paths.trainer_members(request.group_name))
                    writer.write(msgspec.json.encode(broadcast) + b"\n")
                    answer = await reader.readline()
                reason = msgspec.json.decode(answer, type=Outcome).reason
            except (OSError, TimeoutError, msgspec.DecodeError) as error:
                why = str(error) or type(error).__name__
                reason = f"the members of its process group do not answer: {why}; it has to be made anew"
            yield reason
        finally:
            if writer is not None:
                writer.close()


# ---- in place of upstream's methods, and around them


async def init_weights_update_group(self: KevlarTokenizerManager, obj: Any, request: Any = None) -> tuple[bool, str]:
    count = min(self.groups.ranks(), obj.world_size - obj.rank_offset)
    backends = {"auto": ["gloo"], "on": ["gloo", "nccl"], "off": []}[self.plan.kevlar.trainer_members]
    if obj.backend not in backends or not self.groups.are_here or count < 1:
        await self.process_groups.leave(obj.group_name)
        return await TokenizerManager.init_weights_update_group(self, obj, request)
    self._control.update_groups.forget(obj.group_name)
    devices = [gpu for group in self.plan.gpu_ids for gpu in group][:count] if obj.backend == "nccl" else []
    reason = await self.process_groups.join(obj, count, devices)
    if reason is not None:
        return False, f"Failed to initialize custom process group: {reason}"
    return True, "Succeeded to initialize custom process group."


async def destroy_weights_update_group(self: KevlarTokenizerManager, obj: Any, request: Any = None) -> tuple[bool, str]:
    if not self.process_groups.has(obj.group_name):
        return await TokenizerManager.destroy_weights_update_group(self, obj, request)
    await self.process_groups.leave(obj.group_name)
    return True, "Succeeded to destroy custom process group."


def received_first(update: Any) -> Any:
    """The trainer waits until everybody has its broadcast. So that comes first, whatever becomes of the update."""

    async def receive_and_update(self: KevlarTokenizerManager, obj: Any, *args: Any, **kwargs: Any) -> tuple[bool, str]:
        async with self.process_groups.received(obj) as reason:
            if reason is None and self.process_groups.has(obj.group_name) and not self.groups.are_here:
                reason = "a worker group of another host has come since; the process group has to be made anew"
            if reason is not None:
                return False, f"Failed to receive weights: {reason}"
            return await update(self, obj, *args, **kwargs)

    @functools.wraps(update)
    async def received(self: KevlarTokenizerManager, obj: Any, *args: Any, **kwargs: Any) -> tuple[bool, str]:
        if self.others is not None and not self.others.is_first:
            return await update(self, obj, *args, **kwargs)
        # Shielded: the ranks go on reading if the caller leaves.
        updating = asyncio.ensure_future(receive_and_update(self, obj, *args, **kwargs))
        updating.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(updating)

    return received
