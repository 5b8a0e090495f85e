"""`real_geometry` for models with recurrent states or sliding windows, on simulated H200s.

The exporter, its checkpoints, the budget and the store's index are real. Buffers have their real shapes and no memory.
Requests follow SGLang's overlap scheduler: when it takes snapshots, fills its radix tree, and frees a window.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import patch

import torch

from kevlar_testing.real_geometry import SimulatedReplica, empty_host

# isort: split
from sglang.srt.mem_cache.kv.alloc.demand import window_retire_to

from sglang_cpu.pacing import Pace
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.common.keys import block_tokens
from sglang_kevlar.kv.replication.checkpoint_sender import CheckpointSender
from sglang_kevlar.kv.replication.checkpoints import Checkpoints
from sglang_kevlar.kv.replication.description import Description, Part, Slots
from sglang_kevlar.kv.replication.exporter import Exporter
from sglang_kevlar.kv.replication.payoff import Payoff, Speeds
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.protocol import Layout
from sglang_kevlar.kv.replication.rank import Place
from sglang_kevlar.upstream.adapter import kv_api

#: of an H200: what weights and KV take, and about half of its peak and four fifths of its memory bandwidth
GPU_BYTES, FLOPS_PER_S, BYTES_PER_S = 130e9, 500e12, 3.8e12
#: about what `benchmark/shadow_scale.py` measures on the host
PROMOTION_BYTES_PER_S = 6e9
#: SGLang's defaults: between two snapshots in a decode and in a prefill, and between two times that it frees a window
_TRACK_TOKENS, _PREFILL_TRACK_TOKENS, _RETIRE_TOKENS = 256, 64, 128

#: the bytes of a row, and how many buffers have such rows
Buffers = dict[int, int]


@dataclass(frozen=True, kw_only=True)
class HybridModel:
    name: str
    #: Of one rank. ``rows`` and ``window`` have a row for each page, ``state`` one for each request.
    rows: Buffers
    window: Buffers | None = None
    state: Buffers | None = None
    window_tokens: int = 0
    page_size: int = 1
    #: Above 1, all ranks have the same KV.
    tp_size: int = 1
    #: estimates, for the pace
    weight_bytes: float
    active_parameters: float
    attention_flops_per_pair: float

    def description(self) -> Description:
        parts = []
        for slots, buffers in (Slots.FULL, self.rows), (Slots.WINDOW, self.window), (Slots.STATE, self.state):
            sizes = [size for size, count in (buffers or {}).items() for _ in range(count)]
            tensors = [torch.empty(1, size, dtype=torch.uint8, device="meta") for size in sizes]
            row_slots = 1 if slots is Slots.STATE else self.page_size
            parts += [Part(slots.value, slots, tensors, row_slots, is_shared=self.tp_size > 1)] if tensors else []
        return Description(parts, int(self.pool_bytes / self.token_bytes), torch.bfloat16)

    @property
    def pool_bytes(self) -> float:
        return GPU_BYTES - self.weight_bytes / self.tp_size

    @property
    def token_bytes(self) -> float:
        return _bytes(self.rows) / self.page_size

    @property
    def checkpoint_bytes(self) -> int:
        return _bytes(self.window) * -(-self.window_tokens // self.page_size) + _bytes(self.state)

    def streams(self, context_tokens: int) -> int:
        """As many as fill three quarters of the pool, and 64 at most. A request holds three states, or two windows."""
        each = context_tokens * self.token_bytes + (3 if self.state else 2) * self.checkpoint_bytes
        return min(64, int(0.75 * self.pool_bytes / each))


def _bytes(buffers: Buffers | None) -> int:
    return sum(size * count for size, count in (buffers or {}).items())


#: 16 layers of attention with KV in fp8; 48 of Gated DeltaNet, each with a convolution and a state in float32
QWEN3_8_27B = HybridModel(
    name="Qwen3.8-27B",
    rows={4 * 256: 2 * 16},
    state={3 * 10_240 * 2: 48, 48 * 128 * 128 * 4: 48},
    weight_bytes=56e9,
    active_parameters=27e9,
    attention_flops_per_pair=4 * 16 * 24 * 256,
)
#: A test compares these bytes with SGLang's pool. Only the indexer and the most compressed layers read all tokens.
DEEPSEEK_V4_PRO = HybridModel(
    name="DeepSeek V4 Pro, TP8",
    rows={37_440: 30, 8_448: 30, 1_728: 31},
    window={149_760: 61, 65_536: 30, 16_384: 30},
    window_tokens=128,
    page_size=256,
    tp_size=8,
    weight_bytes=865e9,
    active_parameters=49e9,
    attention_flops_per_pair=2 * 30 * 64 * 128 / 4 + 4 * 31 * 128 * 512 / 128,
)
GPT_OSS_120B = HybridModel(
    name="gpt-oss-120b",
    rows={8 * 64 * 2: 2 * 18},
    window={8 * 64 * 2: 2 * 18},
    window_tokens=127,
    weight_bytes=65e9,
    active_parameters=5.1e9,
    attention_flops_per_pair=4 * 18 * 64 * 64,
)
GEMMA_4_31B = HybridModel(
    name="Gemma 4 31B",
    rows={4 * 512 * 2: 2 * 10},
    window={16 * 256 * 2: 2 * 50},
    window_tokens=1023,
    weight_bytes=62e9,
    active_parameters=31e9,
    attention_flops_per_pair=4 * 10 * 32 * 512,
)


class HybridReplica(SimulatedReplica):
    """Covered means that the target has a whole checkpoint, and all rows before it."""

    def __init__(self, model: HybridModel, **flags) -> None:
        self._model, description, page = model, model.description(), model.page_size
        rows = PoolRows(description.only(Slots.FULL))
        names = dict.fromkeys(("upstream", "model", "shard", "kv_dtype"), "")
        layout = Layout(version=0, page_size=page, block_tokens=block_tokens(page), rows=rows.row_bytes, **names)
        pace = Pace(
            parameters=model.active_parameters,
            weight_bytes=model.weight_bytes,
            kv_bytes_per_token=model.token_bytes * model.tp_size,
            attention_flops_per_pair=model.attention_flops_per_pair,
            flops_per_s=FLOPS_PER_S,
            bytes_per_s=BYTES_PER_S,
        )
        with patch.object(kv_api, "state_grid", lambda page_size: _TRACK_TOKENS):
            self.checkpoints = checkpoints = Checkpoints(_scheduler(model), description, None, layout.block_bytes)
        for each in rows, *(segment.rows for segment in checkpoints.segments):
            each.read = lambda slots: "rows without bytes"
        # As after the self-check, which has measured both speeds.
        payoff = Payoff(checkpoints.blocks * layout.block_tokens)
        prefill_s = pace.pass_s([(0, 4096)], 1 / model.tp_size) / 4096
        payoff.checked = Speeds(model.token_bytes / PROMOTION_BYTES_PER_S, prefill_s)
        checkpoints.follow_prefill(prefill_s)
        self.min_context = max(payoff.min_context(0.0), checkpoints.interval_tokens)
        kevlar, ranks = KevlarArgs(worker_groups=8 // model.tp_size, **flags), range(model.tp_size)
        plan = SimpleNamespace(kevlar=kevlar, ranks=ranks, host_budget=empty_host())
        plan.tp_size, plan.attn_dp_size = model.tp_size, 1
        place = Place(plan, None, 0, 1, 0, rows, layout, checkpoints=checkpoints)
        #: by request and position: the last key of each checkpoint that has reached the store
        self._arrived: dict[bytes, dict[int, bytes]] = defaultdict(dict)
        super().__init__(rows, layout, place.store_blocks, pace, model.tp_size)

    def _make_exporter(self, slots: torch.Tensor) -> Exporter:
        block, sender = self._layout.block_tokens, self._sender
        checkpoints = CheckpointSender(self.checkpoints, block, sender)
        return Exporter(
            self._rows, block, slots, None, sender, self.min_context, self._counters, checkpoints=checkpoints
        )

    def _process_chunk(self, req, batch, with_kv: int) -> None:
        if "kv" not in vars(req):
            req.kv, req.last_node, req.decode_batch_idx = _new_kv(), None, 0
        req.seqlen = len(req.origin_input_ids)
        in_tree = with_kv - with_kv % (_PREFILL_TRACK_TOKENS if self._model.state else self._model.page_size)
        if with_kv < req.seqlen:  # the next chunk is scheduled before this one's result is processed
            req.kv.cache_protected_len = in_tree
        elif self._model.state:
            req.kv.mamba_last_track_seqlen = in_tree
        super()._process_chunk(req, batch, with_kv)
        req.kv.cache_protected_len, req.kv.mamba_last_track_seqlen = in_tree, None
        req.seqlen, req.decode_batch_idx = req.seqlen + 1, 1

    def _process_token(self, req) -> None:
        model, kv = self._model, req.kv
        if model.state and req.seqlen % _TRACK_TOKENS == 0:
            kv.mamba_last_track_seqlen = req.seqlen
        super()._process_token(req)
        req.seqlen, req.decode_batch_idx = req.seqlen + 1, req.decode_batch_idx + 1
        if model.window and req.seqlen - 1 - model.window_tokens >= kv.max_evicted_seqlen + _RETIRE_TOKENS:
            cursor, sizes = max(kv.max_evicted_seqlen, kv.cache_protected_len), {"page_size": model.page_size}
            kv.max_evicted_seqlen = window_retire_to(
                cursor, req.seqlen - 1, window=model.window_tokens, shares_prefixes=True, **sizes
            )

    def _store(self, link, sequence, block: int, runs: bool) -> None:
        super()._store(link, sequence, block, runs)
        if sequence.is_checkpoint and block == self.checkpoints.blocks - 1:
            request, position = sequence.request.split(b"\0")[:2]
            self._arrived[request][int(position)] = sequence.chain.keys[block]

    def _stored_tokens(self, req, limit: float = math.inf) -> int:
        rows_tokens, arrived = min(limit, super()._stored_tokens(req)), self._arrived[req.rid.encode()]
        return max((at for at, last in arrived.items() if at <= rows_tokens and last in self.index), default=0)


def _scheduler(model: HybridModel) -> SimpleNamespace:
    slot = torch.zeros(1, dtype=torch.int64)
    core = SimpleNamespace(get_component_device_value=lambda node, component: slot)
    return SimpleNamespace(
        tree_cache=SimpleNamespace(
            sliding_window_size=model.window_tokens, tree_core=core, window_reprefill_tail_tokens=lambda: 0
        ),
        req_to_token_pool=SimpleNamespace(req_to_token=torch.zeros(1, 200_000, dtype=torch.int32)),
        token_to_kv_pool_allocator=SimpleNamespace(full_to_swa_index_mapping=slot),
        page_size=model.page_size,
        max_running_requests=64,
        step_tokens=1,
    )


def _new_kv() -> SimpleNamespace:
    return SimpleNamespace(
        holds_kv=True,
        req_pool_idx=0,
        cache_protected_len=0,
        max_evicted_seqlen=0,
        mamba_last_track_seqlen=None,
        mamba_last_track_idx=0,
        mamba_ping_pong_empty=[False],
        mamba_ping_pong_track_buffer=torch.zeros(1, dtype=torch.int64),
    )
