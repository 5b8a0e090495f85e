"""A rank loads its weights, and the next rank reuses them. Weights that have changed meanwhile are loaded again."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from persistent_pool import PLAN, PipedOutputs, child, persistent_gpu_memory
from sglang.srt.layers.quantization.unquant import UnquantizedLinearMethod

from kevlar_testing.gpu_simulated import simulated_gpu
from kevlar_testing.gpu_simulated.driven_scheduler import Answers, DrivenScheduler, requests, run, server_args
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.weights.rank import persistent_gpu
from sglang_kevlar.weights.rank.loader import StartWeights

#: what each rank corrupts before it exits: nothing, one value, or the order of two rows
WEIGHT_FAULTS = ("", "", "value", "places", "")


def replace_tensors_after_loading(mapped: list[int]) -> None:
    """As SGLang does with FP4 experts. ``mapped`` gets the number of persistent tensors after each replacement."""

    def replace(_: Any, layer: torch.nn.Module) -> None:
        if layer.weight.nbytes >= persistent_gpu._MIN_LARGE_BYTES:
            layer.weight = torch.nn.Parameter(layer.weight.clone(), requires_grad=False)
            mapped.append(Path("/proc/self/maps").read_text().count("simulated device memory"))

    UnquantizedLinearMethod.process_weights_after_loading = replace


def serve(model: str, run_dir: str, harm: str, pipe: int) -> None:
    persistent_gpu._MIN_LARGE_BYTES = 1 << 14  # the model is tiny
    weights = StartWeights(PLAN, Paths(run_dir), 0, 0, files_first=False)
    mapped: list[int] = []
    if harm == "replaced":
        replace_tensors_after_loading(mapped)

    class Rank(DrivenScheduler):
        def new_answers(self) -> Answers:
            return PipedOutputs(pipe)

        def make_connectors(self) -> list[Any]:
            return []

        def play(self) -> Iterator[list[Any]]:
            self.answers.say("origin", weights.origin())
            self.answers.say("mapped", mapped)
            self.answers.say("preloaded", self.tp_worker.preloaded_weights_bytes)
            yield from self.serve([[request] for request in requests()[:2]])
            largest = max(self.tp_worker.model_runner.model.parameters(), key=torch.numel).data
            if harm == "value":
                largest[3, 3] += 1
            elif harm == "places":
                largest[[5, 6]] = largest[[6, 5]]
            torch.cuda.synchronize()

    scheduler = run(server_args(model), Rank)
    scheduler.answers.say("unordered", simulated_gpu.unordered())


def main() -> None:
    ranks = []
    with persistent_gpu_memory() as run_dir:
        for harm in sys.argv[2:] or WEIGHT_FAULTS:
            lines = child(serve, sys.argv[1], run_dir, harm)
            said = {what: rest[0] for what, *rest in lines if what != "tokens"}
            ranks.append({**said, "tokens": [rest for what, *rest in lines if what == "tokens"]})
    print(json.dumps(ranks))
