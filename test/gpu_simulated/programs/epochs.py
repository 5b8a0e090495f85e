"""A rank leaves its epoch twice and serves a third one, as in `rank_reuse/rank.py` but without a supervisor."""

from __future__ import annotations

import gc
import json
import sys
import weakref
from collections.abc import Iterator
from typing import Any

import torch

from kevlar_testing.gpu_simulated import simulated_gpu
from kevlar_testing.gpu_simulated.driven_scheduler import DrivenScheduler, requests, run, server_args
from sglang_kevlar.rank_reuse import communicators, teardown
from sglang_kevlar.rank_reuse.epoch_loop import EpochLoop, EpochOver
from sglang_kevlar.rank_reuse.retained_model import RetainedModel

#: In the second epoch the rank is asked to leave before this step, while requests run.
LEAVES = 7


def main() -> None:
    args = server_args(sys.argv[1])
    teardown.prepare()
    names, kept, loop = teardown.Names(), RetainedModel(), EpochLoop()
    kept.load(args, 0, 0, 0)
    gc.collect()
    gc.freeze()
    free, left, answers = [], [], []
    for epoch in range(3):

        class Epoch(DrivenScheduler):
            number = epoch

            def play(self) -> Iterator[list[Any]]:
                for step, arrived in enumerate(self.serve([[request] for request in requests()[:3]])):
                    if self.number == 1 and step == LEAVES:
                        raise EpochOver  # as the signal does
                    yield arrived
                if self.number == 0:
                    raise EpochOver

            def run_event_loop(self) -> None:
                left.append(loop.run(super().run_event_loop))

            def run_batch(self, *args: Any, **kwargs: Any) -> Any:
                return loop.forward_pass(super().run_batch, *args, **kwargs)

        scheduler = run(args, Epoch)
        answers.append(scheduler.answers.tokens)
        if epoch == 2:
            break
        kept.unbind()
        teardown.retire(scheduler)
        names.free()
        remains = weakref.ref(scheduler)
        del scheduler, Epoch
        gc.collect()
        assert remains() is None, "the scheduler of the last epoch is still held by something"
        communicators.finish()
        free.append(torch.cuda.mem_get_info()[0])
    print(json.dumps({"left": left, "free": free, "answers": answers, "unordered": simulated_gpu.unordered()}))
