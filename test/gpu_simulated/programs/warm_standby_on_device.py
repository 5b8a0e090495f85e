"""A warm standby is prepared while a rank serves, and is promoted when that rank is killed during forward passes."""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import nullcontext
from multiprocessing import Pipe
from typing import Any

import msgspec
import torch
from persistent_pool import ALL, PLAN, ClientResponses, Rank, persistent_gpu_memory

from kevlar_testing.gpu_simulated import simulated_gpu
from kevlar_testing.gpu_simulated.driven_scheduler import run, server_args
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.kv.persistent.device_memory import DeviceTensors
from sglang_kevlar.kv.persistent.standby_memory import BorrowedTensors
from sglang_kevlar.kv.persistent.startup import PoolStart
from sglang_kevlar.weights.rank import persistent_gpu
from sglang_kevlar.weights.rank.loader import StartWeights
from sglang_kevlar.worker import warmup

#: The step before which a rank waits until its warm standby is ready. Some requests are running then.
MIDDLE = 3


class Turn:
    afresh = False

    def __init__(self, ahead: bool) -> None:
        self.ahead = ahead


class Child:
    """A rank in a process of its own."""

    def __init__(self, model: str, run_dir: str, tokens: int, ahead: bool) -> None:
        self._line, theirs = Pipe()
        reads, writes = os.pipe()
        self._pid = os.fork()
        if not self._pid:
            try:
                os.close(reads)
                serve(model, run_dir, tokens, ahead, theirs, writes)
            finally:
                sys.stdout.flush()
                os._exit(0)
        os.close(writes)
        theirs.close()
        self._said = open(reads)  # noqa: SIM115

    def hear(self) -> None:
        """Read until the rank waits for its next order. Raises EOFError if it has exited."""
        self._line.recv()

    def tell(self, *what: Any) -> None:
        self._line.send(what)

    def wait(self) -> None:
        """Wait until the rank writes output, or has exited."""
        self._line.poll(None)

    def kill(self) -> None:
        os.kill(self._pid, signal.SIGKILL)
        self.end()

    def end(self) -> list[list[Any]]:
        """The rank's whole output, once all its processes have exited."""
        with self._said:
            lines = [json.loads(line) for line in self._said]
        os.waitpid(self._pid, 0)
        return lines


def serve(model: str, run_dir: str, tokens: int, ahead: bool, line: Any, to: int) -> None:
    persistent_gpu._MIN_LARGE_BYTES = 1 << 14  # the model is tiny
    args = server_args(model, max_total_tokens=tokens)
    paths, turn = Paths(run_dir), Turn(ahead)
    weights = StartWeights(msgspec.structs.replace(PLAN, makes_next=True), paths, 0, 0, files_first=False)
    weights.begin(ahead)

    class ThisRank(Rank):
        start = PoolStart(PLAN, paths, 0, 0, turn)
        pipe = to

        def __init__(self, *args: Any) -> None:
            super().__init__(*args, wait_for_promotion=self.wait_for_promotion)

        def warm_up(self) -> None:
            if ahead:
                super().warm_up()

        def wait_for_promotion(self) -> None:
            line.send("waits for its turn")
            type(self).delivered, type(self).steps = line.recv()
            turn.ahead = False
            weights.promote()

        def before(self, step: int) -> None:
            if step == MIDDLE and self.steps != ALL:
                self.answers.say("weights", weights.origin())
                line.send("waits for the next one")
                line.recv()

    scheduler = run(args, ThisRank)
    scheduler.answers.say("unordered", simulated_gpu.unordered())


def first_passes_use_any_slot() -> None:
    """The standby's warm-up writes to slots in which the serving rank has KV."""
    warmup._in_first_slot = lambda _: nullcontext()


def the_pool_is_mapped_at_once() -> None:
    """A warm standby can write to the whole pool before its promotion."""
    BorrowedTensors.take = DeviceTensors.take  # type: ignore[method-assign]
    BorrowedTensors.promote = lambda _: None  # type: ignore[method-assign, assignment]


def weights_change_at_last() -> None:
    """The weights change just before the kill, and the warm standby is not notified."""

    def change(rank: Rank) -> None:
        largest = max(rank.tp_worker.model_runner.model.parameters(), key=torch.numel).data
        largest[3, 3] += 1
        torch.cuda.synchronize()

    Rank.at_last = change  # type: ignore[method-assign]


FAULTS = {
    each.__name__: each for each in (first_passes_use_any_slot, the_pool_is_mapped_at_once, weights_change_at_last)
}


def main() -> None:
    model, tokens, ranks, *faults = sys.argv[1:]
    for fault in faults:
        FAULTS[fault]()
    answered, origins, unfit = ClientResponses(), [], 0
    with persistent_gpu_memory() as run_dir:
        alone = Child(model, run_dir, int(tokens), ahead=False)
        alone.hear()
        alone.tell(answered.delivered, answered.steps())
        answered.hear(alone.end())
        rank: Child | None = None
        for _ in range(int(ranks)):
            rank = rank or Child(model, run_dir, int(tokens), ahead=False)
            try:
                rank.hear()
                rank.tell(answered.delivered, answered.steps())
                rank.hear()
            except EOFError:
                rank.end()
                unfit += 1
                rank = None
                continue
            following = Child(model, run_dir, int(tokens), ahead=True)
            following.wait()
            rank.tell()
            lines = rank.end()
            answered.hear(lines)
            origins += [rest[0] for what, *rest in lines if what == "weights"]
            rank = following
        if rank is not None:
            rank.kill()
    print(json.dumps({**answered.result, "weights": origins, "unfit": unfit}))
