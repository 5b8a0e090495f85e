"""Requests run while their rows and checkpoints are replicated. The pools are then overwritten, and each request is
promoted and resumes while others decode."""

from __future__ import annotations

import json
import math
import random
import sys
from array import array
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from kevlar_testing.gpu_simulated import planted_faults, simulated_gpu
from kevlar_testing.gpu_simulated.driven_scheduler import (
    CONTENT,
    DrivenScheduler,
    LocalReplication,
    Shadow,
    run,
    server_args,
)
from sglang_kevlar.kv.common.keys import block_tokens
from sglang_kevlar.kv.replication import checkpoints as checkpoints_module
from sglang_kevlar.kv.replication.checkpoint_sender import CheckpointSender
from sglang_kevlar.kv.replication.checkpoints import Checkpoints
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.description import Slots
from sglang_kevlar.kv.replication.exporter import Exporter
from sglang_kevlar.kv.replication.lookup import CheckpointShape, Lookups
from sglang_kevlar.kv.replication.loopback import LoopbackSender
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.pools import describe
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.kv.replication.rank import _stream_of_passes
from sglang_kevlar.kv.replication.sender import MAX_STAGED_BYTES
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.worker.self_check import greedy

GRID_TOKENS = 64
#: Each prompt's length, and the position of the checkpoint from which its request resumes. Most are taken in a decode
#: step, and one is of a prompt of two chunks.
PROMPTS = [(60, 64), (125, 128), (128, 128), (187, 192), (122, 128)]
NEW_TOKENS, DELIVERED_TOKENS = 14, 10
#: The pools hold only some of the requests, so slots are soon reused.
POOL_TOKENS, STATE_SLOTS = 480, 16


class LateSender(LoopbackSender):
    """Reads its copies only when all requests have finished, long after their slots have been reused."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._waiting: list[tuple[Any, ...]] = []

    def queue(self, spans: Any, rows: Any) -> None:
        self._waiting.append((spans, rows))
        for sequence, first, last in spans:
            self.link.known.update(sequence.chain.keys[first:last])

    def arrive(self) -> None:
        for each in self._waiting:
            super().queue(*each)


class CheckpointReplication(LocalReplication):
    """The product's exporter, store, lookups and promoter."""

    def start(self, scheduler: Any) -> bool:
        description, stream, block = describe(scheduler), _stream_of_passes(scheduler, 1), block_tokens(1)
        rows = PoolRows(description.only(Slots.FULL), stream)
        size, counters = rows.bytes_of(block), ShadowCounters()
        checkpoints, store = Checkpoints(scheduler, description, stream, size), ShadowStore(1000, size)
        pool = block, scheduler.req_to_token_pool.req_to_token, scheduler.tree_cache
        self.sender = LateSender(store, SimpleNamespace(block_tokens=block, block_bytes=size), MAX_STAGED_BYTES)
        sent = CheckpointSender(checkpoints, block, self.sender, GRID_TOKENS)
        exporter = Exporter(rows, *pool, self.sender, 0, counters, checkpoints=sent)
        exporter.content = CONTENT
        self._scheduler, self.shadow, allocator = scheduler, Shadow(exporter), scheduler.token_to_kv_pool_allocator
        blocks = CommonBlocks(store, size, False, 0, 1, lambda own: own)
        self.promoter = Promoter(blocks, rows, *pool, allocator, False, counters, checkpoints)
        shape = CheckpointShape(checkpoints.blocks, checkpoints.window_tokens, checkpoints.min_tail_tokens)
        self.lookups = Lookups(store, block, size, scheduler.tree_cache, bool, counters, checkpoint=shape)
        return True


def scored(prompt: array[int], new_tokens: int) -> Any:
    request = greedy(prompt, new_tokens)
    request.return_logprob = True
    return request


class Moves(DrivenScheduler):
    def make_connectors(self) -> list[Any]:
        self.replication, self.reqs = CheckpointReplication(), []
        return [self.replication]

    def _add_request_to_queue(self, req: Any, is_retracted: bool = False) -> None:
        if not is_retracted:
            self.reqs.append(req)
        super()._add_request_to_queue(req, is_retracted)

    def play(self) -> Iterator[list[Any]]:
        # SGLang's first lists of free slots belong to another stream, which is idle by now. A flush replaces them.
        assert self.flush_cache()
        chance, replication = random.Random(3), self.replication
        prompts = [array("q", chance.choices(range(5, 200), k=length)) for length, _ in PROMPTS]
        yield from self.serve([[scored(prompt, NEW_TOKENS)] for prompt in prompts])
        replication.sender.arrive()
        self.whole, self.reqs = self.reqs, []
        assert self.flush_cache()
        torch.cuda.synchronize()
        for buffer in replication.promoter.description.buffers:
            buffer.fill_(9.0)
        replication.shadow.exporter.content = ""
        contexts = [req.origin_input_ids + req.output_ids[:DELIVERED_TOKENS] for req in self.whole]
        requests = (scored(context, NEW_TOKENS - DELIVERED_TOKENS) for context in contexts)
        yield from self.serve([*replication.lookups.find_all([request], CONTENT), request] for request in requests)


def logprob_difference(whole: Any, resumed: Any) -> float:
    if whole.output_ids[DELIVERED_TOKENS:] != resumed.output_ids:
        return math.inf
    expected, found = (req.logprob.output_token_logprobs_val for req in (whole, resumed))
    return float(np.nan_to_num(np.abs(np.subtract(expected[DELIVERED_TOKENS:], found)), nan=math.inf).max())


def main() -> None:
    model, *changes = sys.argv[1:]
    for fault in planted_faults.FAULTS.keys() & set(changes):
        planted_faults.FAULTS[fault]()
    # Each checkpoint has several segments.
    checkpoints_module.WINDOW_GRID_TOKENS, checkpoints_module.SEGMENT_BYTES = GRID_TOKENS, 16 << 10
    flags = {"dtype": "float32", "mamba_track_interval": GRID_TOKENS, "max_mamba_cache_size": STATE_SLOTS}
    flags["disable_overlap_schedule"] = "--disable-overlap-schedule" in changes
    if "qwen" in Path(model).name:  # without the overlap schedule, SGLang takes no snapshots by default
        flags["mamba_radix_cache_strategy"] = "extra_buffer"
    scheduler = run(server_args(model, POOL_TOKENS, **flags), Moves)
    result = {
        "last checkpoints": [position for _, position in PROMPTS],
        "cached": [req.cached_tokens for req in scheduler.reqs],
        "logprob difference": max(map(logprob_difference, scheduler.whole, scheduler.reqs)),
        "unordered": simulated_gpu.unordered(),
    }
    print(json.dumps(result))
