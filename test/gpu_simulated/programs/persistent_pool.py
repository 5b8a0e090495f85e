"""Ranks are killed during forward passes. Each successor resumes the requests from the persistent KV cache."""

from __future__ import annotations

import json
import os
import random
import select
import signal
import sys
import tempfile
import threading
import traceback
from array import array
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from kevlar_testing.gpu_simulated import planted_faults, simulated_gpu
from kevlar_testing.gpu_simulated.driven_scheduler import (
    CONTENT,
    NEW,
    Answers,
    DrivenScheduler,
    requests,
    rows_of,
    run,
    server_args,
)
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan, Paths
from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.kv.persistent.connector import PersistentKVConnector
from sglang_kevlar.kv.persistent.startup import PoolStart
from sglang_kevlar.runtime.processes import persistent_memory
from sglang_kevlar.runtime.processes.persistent_memory import DescriptorKeeper
from sglang_kevlar.worker.messages import StartedReqOutput, as_resumed

#: Steps after which a rank is killed. The rank has served by then, or the next rank would not trust the KV. Half of
#: these values directly follow the arrival of a prompt, when its pages are not hashed yet.
STEPS = 4, 5, 7, 9, 10, 12, 13, 14
#: more steps than a rank needs for all requests
ALL = 1000

Tokens = dict[str, list[int]]

PLAN = LaunchPlan(
    version=0,
    upstream="",
    launch_id="test",
    kevlar=KevlarArgs(worker_groups=1, keep_kv="on"),
    tp_size=1,
    pp_size=1,
    gpu_ids=[[0]],
    on_device=True,
    host="",
    port=0,
    server_args_file="",
)


class Turn:
    ahead = afresh = False


class PipedOutputs(Answers):
    """Writes each output to the pipe immediately, because this process will be killed."""

    def __init__(self, pipe: int) -> None:
        super().__init__()
        self._pipe = pipe

    def say(self, *what: Any) -> None:
        os.write(self._pipe, json.dumps(what).encode() + b"\n")

    def send_output(self, output: Any, *rest: Any) -> None:
        if isinstance(output, StartedReqOutput) and output.weight_version is not None:  # not the second report
            self.say("started", output.rid, output.recomputed_tokens)
        for rid, tokens in rows_of(output):
            self.say("tokens", rid, list(tokens))


class Rank(DrivenScheduler):
    """Serves all requests, and kills itself with SIGKILL after `steps` steps."""

    start: PoolStart
    #: tokens that earlier ranks have delivered
    delivered: Tokens
    steps: int
    pipe: int

    def new_answers(self) -> Answers:
        return PipedOutputs(self.pipe)

    def make_connectors(self) -> list[Any]:
        self.persistent = PersistentKVConnector(self.start)
        return [self.persistent]

    @property
    def pool(self) -> Any:
        return self.persistent.pool

    def play(self) -> Iterator[list[Any]]:
        if self.pool is not None:
            self.pool.follow(CONTENT)
        asked = [[self.as_asked(request)] for request in requests()]
        random.Random(self.steps).shuffle(asked)
        for step, arrived in enumerate(self.serve(asked)):
            self.before(step)
            if step == self.steps:
                if self.steps % 2:
                    torch.cuda.synchronize()  # complete the passes whose results were not processed
                self.answers.say("unordered", simulated_gpu.unordered())
                self.at_last()
                os.kill(os.getpid(), signal.SIGKILL)
            yield arrived

    def before(self, step: int) -> None: ...

    def at_last(self) -> None: ...

    def as_asked(self, request: Any) -> Any:
        request.stream = True
        before = self.delivered.get(request.rid)
        return as_resumed(request, ResumeState(output_ids=array("q", before))) if before else request


def serve(model: str, run_dir: str, tokens: int, given: Tokens, ends_after: int, to: int) -> None:
    """Serve in this process. ``tokens``: the capacity of the pool."""
    args = server_args(model, max_total_tokens=tokens)

    class ThisRank(Rank):
        start = PoolStart(PLAN, Paths(run_dir), 0, 0, Turn())
        delivered, steps, pipe = given, ends_after, to

    scheduler = run(args, ThisRank)
    scheduler.answers.say("unordered", simulated_gpu.unordered())


def child(serve: Callable[..., None], *arguments: Any) -> list[list[Any]]:
    """The output of another process, until it exits."""
    reads, writes = os.pipe()
    pid = os.fork()
    if not pid:
        os.close(reads)
        try:
            serve(*arguments, writes)
        except Exception:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(0)
    os.close(writes)
    with open(reads) as said:
        lines = [json.loads(line) for line in said]
    os.waitpid(pid, 0)
    return lines


class ClientResponses:
    """The tokens that clients have received from all ranks so far."""

    def __init__(self) -> None:
        self._whole: Tokens = {}
        self.delivered: Tokens = {request.rid: [] for request in requests()}
        self.result: dict[str, Any] = {"answers": 0, "wrong": 0, "recomputed": [], "unordered": ""}
        self._draw = random.Random(5)

    def steps(self) -> int:
        """The number of steps after which the next rank is killed. The first rank is not killed."""
        return self._draw.choice(STEPS) if self._whole else ALL

    def hear(self, lines: list[list[Any]]) -> None:
        """Process the whole output of a rank that has exited."""
        moved = {rid for rid, before in self.delivered.items() if before}
        for what, *rest in lines:
            if what == "started" and rest[0] in moved:
                self.result["recomputed"].append(rest[1])
            elif what == "tokens":
                self.delivered[rest[0]] += rest[1]
            elif what == "unordered":
                self.result["unordered"] += rest[0]
        self._whole = self._whole or {rid: list(answer) for rid, answer in self.delivered.items()}
        for rid, answer in self.delivered.items():
            self.result["wrong"] += answer != self._whole[rid][: len(answer)]
            if len(answer) == NEW:
                self.result["answers"] += 1
                answer.clear()  # the request is submitted again


def main() -> None:
    model, tokens, ranks, *faults = sys.argv[1:]
    for fault in faults:
        planted_faults.FAULTS[fault]()
    answered = ClientResponses()
    with persistent_gpu_memory() as run_dir:
        for _ in range(int(ranks)):
            answered.hear(child(serve, model, run_dir, int(tokens), answered.delivered, answered.steps()))
    print(json.dumps(answered.result))


@contextmanager
def persistent_gpu_memory(plan: LaunchPlan = PLAN) -> Iterator[str]:
    """A run directory for which this process holds the ranks' persistent memory, as the launcher does."""
    with tempfile.TemporaryDirectory() as run_dir:
        paths = Paths(run_dir)
        persistent_memory.create(paths.pools, plan.persistent_memory_names)
        keeper = DescriptorKeeper(paths.kept_descriptors)
        threading.Thread(target=keep, args=[keeper], daemon=True).start()
        yield run_dir


def keep(keeper: DescriptorKeeper) -> None:
    while select.select([keeper], [], []):
        keeper.handle_request()
