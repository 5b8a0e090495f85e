"""Requests run while their KV is replicated. The pool is then filled with NaNs, and the requests resume halfway."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from typing import Any

import torch

from kevlar_testing.gpu_simulated import planted_faults, simulated_gpu
from kevlar_testing.gpu_simulated.driven_scheduler import NEW, DrivenScheduler, requests, run, server_args


class Moves(DrivenScheduler):
    def play(self) -> Iterator[list[Any]]:
        yield from self.serve([[request] for request in requests()])
        self.copies.arrive()
        self.copied = self._compare()
        self.whole, self.answers.tokens = self.answers.tokens, {}
        assert self.flush_cache()
        torch.cuda.synchronize()
        for buffer in self.rows.buffers:
            buffer.fill_(float("nan"))
        assert self.replication.exporter is not None
        self.replication.exporter.content = ""
        self.delivered = {rid: tokens[: NEW // 2] for rid, tokens in self.whole.items()}
        yield from self.serve([self.moved(request, self.delivered[request.rid]) for request in requests()])

    def _compare(self) -> tuple[int, int]:
        """Count the copies of blocks that are still in the pool, and how many of those copies match the pool."""
        torch.cuda.synchronize()
        exporter, copies = self.replication.exporter, self.copies
        assert exporter is not None
        there = same = 0
        for sequence in exporter._finished:
            sequence.chain.grow_to(sequence.tokens)
            slots = exporter._cached(sequence).cpu().long().split(exporter._block)
            for key, part in zip(sequence.chain.keys, slots, strict=False):
                if key in copies.blocks and len(part) == exporter._block:
                    rows = [buffer.cpu()[part].view(torch.uint8).numpy().tobytes() for buffer in self.rows.buffers]
                    there += 1
                    same += b"".join(rows) == copies.blocks[key]
        return there, same


def main() -> None:
    model, *changes = sys.argv[1:]
    one_stream = "--disable-overlap-schedule" in changes
    for fault in planted_faults.FAULTS.keys() & set(changes):
        planted_faults.FAULTS[fault]()
    try:
        scheduler = run(server_args(model, disable_overlap_schedule=one_stream), Moves)
    except RuntimeError as error:
        print(json.dumps({"error": str(error)}))
        return
    there, same = scheduler.copied
    exact = [
        scheduler.delivered[rid] + tokens == scheduler.whole[rid] for rid, tokens in scheduler.answers.tokens.items()
    ]
    result = {
        "copies": there,
        "as in the pool": same,
        "moved": len(exact),
        "exact": sum(exact),
        "promoted tokens": scheduler.promoted.promoted_tokens,
        "unordered": simulated_gpu.unordered(),
        "checked": simulated_gpu.operations_checked(),
    }
    print(json.dumps(result))
