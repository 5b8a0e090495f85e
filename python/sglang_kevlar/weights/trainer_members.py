"""``python -m sglang_kevlar.weights.trainer_members``: this server's members of a trainer's process group.

If a scheduler rank were a member, its crash would break the process group, because PyTorch cannot replace a member. So
dedicated processes join instead, one per member rank, and outlive schedulers and frontends. They write the trainer's
broadcasts to shared memory, where the ranks read them (`weights.rank.trainer_tensors`). `weights.trainer_groups` starts
and stops these processes. They also exit with the trainer, which may use another process group name after a restart.
"""

from __future__ import annotations

import contextlib
import mmap
import multiprocessing
import os
import select
import socket
import sys
from collections.abc import Iterator, Sequence
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from typing import Any

import msgspec
import torch
from torch.distributed import Backend, PrefixStore, rendezvous
from torch.distributed.distributed_c10d import _new_process_group_helper

from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.runtime.processes.process import PARENT_ENV, die_with_parent, end_process
from sglang_kevlar.weights.rank.trainer_tensors import TensorPlaces
from sglang_kevlar.weights.trainer_protocol import Broadcast, JoinTrainer, Outcome


def main() -> None:
    """Run the parent process, which starts the members and is not a member itself."""
    paths, order = Paths(sys.argv[1]), msgspec.json.decode(sys.argv[2], type=JoinTrainer)
    members = _start_members(order, paths.received(order.name))
    listener = socket.socket(socket.AF_UNIX)
    if (reason := _wait_for_members(members)) is None:
        listener.bind(paths.trainer_members(order.name))
        listener.listen()
        # An idle connection to the trainer's store, which the kernel closes when the trainer exits.
        trainer = socket.create_connection((order.host, order.port), order.timeout)
        trainer.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    os.write(1, msgspec.json.encode(Outcome(reason)) + b"\n")
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the frontend expects no further output
    try:
        while reason is None and trainer not in select.select([listener, trainer], [], [])[0]:
            connection, _ = listener.accept()
            with connection:
                reason = _serve(connection, members, paths.received(order.name))
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(paths.trainer_members(order.name))


def _start_members(order: JoinTrainer, received: str) -> list[Connection]:
    os.environ[PARENT_ENV] = str(os.getpid())
    context, members = multiprocessing.get_context("fork"), []
    for number in range(order.count):
        ours, theirs = context.Pipe()
        context.Process(target=_run_member, args=(order, number, received, theirs), daemon=True).start()
        theirs.close()
        members.append(ours)
    return members


def _serve(connection: socket.socket, members: Sequence[Connection], received: str) -> str | None:
    """Receive one broadcast. Returns why the process group is broken, or None if it is still usable."""
    with connection.makefile("rwb") as stream, contextlib.suppress(OSError):  # the frontend may crash
        if not (line := stream.readline()):
            return None
        broadcast, reason = msgspec.json.decode(line, type=Broadcast), None
        try:
            size = TensorPlaces(broadcast).size
        except ValueError as error:
            stream.write(msgspec.json.encode(Outcome(str(error))))
            return None
        with _memory(received, size):
            for member in members:
                member.send(broadcast)
            reason = _wait_for_members(members)
            stream.write(msgspec.json.encode(Outcome(reason)) + b"\n")
            stream.flush()
            stream.read()  # blocks until the ranks have read the tensors
    return reason


@contextlib.contextmanager
def _memory(path: str, size: int) -> Iterator[None]:
    """Allocate new memory for each broadcast, because a model may still refer to tensors of the previous one."""
    file = linux.memory_file("kevlar trainer")
    try:
        os.ftruncate(file, size)
        os.symlink(f"/proc/{os.getpid()}/fd/{file}", path)
        yield
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        os.close(file)


def _wait_for_members(members: Sequence[Connection]) -> str | None:
    """Wait until all members have finished their current task. Returns the first error, or None."""
    waiting = list(members)
    while waiting:
        for member in wait(waiting):
            assert isinstance(member, Connection)
            try:
                reason = member.recv()
            except EOFError:
                reason = "a member of the process group has crashed"
            if reason is not None:
                return f"{reason}; create the process group again"
            waiting.remove(member)
    return None


def _run_member(order: JoinTrainer, number: int, received: str, parent: Connection) -> None:
    die_with_parent()
    try:
        if order.devices:
            torch.cuda.set_device(order.devices[number])
        group = _join(order, order.first + number)
        parent.send(None)
        while True:
            broadcast = parent.recv()
            places = TensorPlaces(broadcast)
            memory = places.map(received, mmap.ACCESS_WRITE)
            if order.devices:
                on_device = torch.empty_like(memory, device="cuda")
                _receive(group, places, broadcast.flattened, on_device)
                torch.cuda.synchronize()
                if number == 0:
                    memory.copy_(on_device)
            else:
                # All members receive the same bytes, so they can write them to the same memory.
                _receive(group, places, broadcast.flattened, memory)
            parent.send(None)
    except Exception as error:
        parent.send(f"{type(error).__name__}: {error}"[:1000])


def _join(order: JoinTrainer, rank: int) -> Any:
    """Join in the same way as trainers and SGLang, so that the keys in the trainer's store match."""
    url = f"tcp://{join_address(order.host, order.port)}"
    timeout = timedelta(seconds=order.timeout)
    store, *_ = next(rendezvous(url, rank, order.world_size, timeout=timeout))
    store.set_timeout(timeout)
    within = PrefixStore(order.name, store)
    group, _ = _new_process_group_helper(
        order.world_size, rank, [], Backend(order.backend), within, group_name=order.name, timeout=timeout
    )
    return group


def _receive(group: Any, places: TensorPlaces, flattened: bool, whole: torch.Tensor) -> None:
    for work in [group.broadcast(each, 0) for each in ([whole] if flattened else places.tensors(whole))]:
        work.wait()


if __name__ == "__main__":
    main()
    end_process()
